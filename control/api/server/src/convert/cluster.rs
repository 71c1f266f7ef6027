//! The cluster and its settings.

use std::net::IpAddr;

use axum::http::StatusCode;
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use mesh_api::{self as api, EncryptionConfig, TlsInfo};
use mesh_control::{
    level::HOLD_LABEL,
    model::{Availability, Cluster, ClusterSpec},
    timing::{HEARTBEAT, SNAPSHOT_ENTRIES, Timers},
};
use mesh_types::Suite;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{ca, time, version};
use crate::{
    error::ApiError,
    node_api::{Addresses, InitRequest, JoinRequest, JoinTokens, NodeAddress},
};

/// The managers' default port.
const MANAGER_PORT: u16 = 2377;
/// The name of every swarm in Docker.
const NAME: &str = "default";
const NANOS: u64 = 1_000_000_000;
/// The interval between a node's heartbeats.
const HEARTBEAT_NANOS: u64 = HEARTBEAT.as_secs() * NANOS;

/// Builds the response to `GET /swarm`. `GET /info` embeds the same object without the join tokens.
pub(crate) fn swarm(cluster: &Cluster, tokens: Option<JoinTokens>) -> api::Swarm {
    let rotation = cluster.ca_rotation.as_deref();
    let mut spec = spec(&cluster.spec);
    spec.ca_config.force_rotate = cluster.ca_forced;
    spec.ca_config.external_cas.retain(|ca| cluster.roots().last() == Some(&&*ca.ca_cert));
    spec.encryption_config.auto_lock_managers = cluster.unlock_key.is_some();
    api::Swarm {
        id: cluster.id.to_string(),
        version: version(&cluster.meta),
        created_at: time(cluster.meta.created_ms),
        updated_at: time(cluster.meta.updated_ms),
        spec,
        // During a CA rotation, report the old root certificate as the trust root and the new one
        // as the issuer.
        tls_info: tls_info(
            &cluster.ca_cert_pem,
            rotation.map_or(&cluster.ca_cert_pem, |next| &next.cert_pem),
        ),
        root_rotation_in_progress: rotation.is_some(),
        default_addr_pool: Some(
            cluster.spec.address_pools.iter().map(ToString::to_string).collect(),
        ),
        subnet_size: cluster.spec.subnet_len,
        data_path_port: cluster.spec.data_path_port,
        gateway_range: cluster.spec.gateway_range.unwrap_or_default().to_string(),
        join_tokens: tokens
            .map(|tokens| api::JoinTokens { worker: tokens.worker, manager: tokens.manager }),
    }
}

/// Converts the cluster's settings to the API's form.
///
/// Swarm's raft and dispatcher settings have no effect in mesh. Each is shown as a client last set
/// it, or with mesh's actual value if no client has. Raft's timers are given in ticks of one
/// heartbeat interval.
pub(crate) fn spec(spec: &ClusterSpec) -> api::ClusterSpec {
    let (timers, inert) = (Timers::default(), &spec.inert);
    let election = timers.election_max.as_millis().div_ceil(timers.heartbeat.as_millis());
    api::ClusterSpec {
        name: inert.name.as_deref().unwrap_or(NAME).into(),
        labels: spec.labels.clone(),
        orchestration: api::Orchestration {
            task_history_retention_limit: Some(i64::from(spec.task_history)),
            reschedule_after: Some(spec.reschedule_after_secs.saturating_mul(NANOS)),
        },
        raft: api::RaftConfig {
            snapshot_interval: inert.snapshot_interval.unwrap_or(SNAPSHOT_ENTRIES),
            keep_old_snapshots: 0,
            log_entries_for_slow_followers: inert.log_entries_for_slow_followers.unwrap_or(500),
            election_tick: inert.election_tick.or(election.try_into().ok()).unwrap_or(u64::MAX),
            heartbeat_tick: inert.heartbeat_tick.unwrap_or(1),
        },
        dispatcher: api::Dispatcher {
            heartbeat_period: inert.heartbeat_period.unwrap_or(HEARTBEAT_NANOS),
        },
        ca_config: api::CaConfig {
            node_cert_expiry: spec.certificate_secs.saturating_mul(NANOS),
            external_cas: spec.external_cas.iter().map(ca::to_api).collect(),
            ..api::CaConfig::default()
        },
        encryption_config: EncryptionConfig {
            key_rotation: Some(spec.encryption.rotate_secs.saturating_mul(NANOS)),
            data_path_cipher: Some(cipher_name(spec.encryption.suite).to_owned()),
            ..EncryptionConfig::default()
        },
        publish_ipv6: Some(spec.publish_ipv6),
        ..api::ClusterSpec::default()
    }
}

/// The configured cipher, as `--data-path-cipher` names it.
pub(crate) fn cipher_name(suite: Option<Suite>) -> &'static str {
    suite.map_or("auto", Suite::name)
}

/// Builds `TLSInfo` from the trusted root certificates and the issuer's certificate, both in PEM.
///
/// If the issuer's certificate does not parse, the issuer fields stay empty. The request does not
/// fail, because the certificate comes from the store and not from the client.
pub(crate) fn tls_info(trusted: &str, issuer: &str) -> TlsInfo {
    let mut info = TlsInfo { trust_root: trusted.to_owned(), ..TlsInfo::default() };
    let Ok((_, block)) = x509_parser::pem::parse_x509_pem(issuer.as_bytes()) else { return info };
    let Ok((_, certificate)) = X509Certificate::from_der(&block.contents) else { return info };
    info.cert_issuer_subject = BASE64.encode(certificate.subject().as_raw());
    info.cert_issuer_public_key = BASE64.encode(certificate.public_key().raw);
    info
}

/// Converts the body of `POST /swarm/init`. A field with a zero value gets this node's default.
pub(crate) fn init(
    request: api::SwarmInit,
    defaults: ClusterSpec,
) -> Result<InitRequest, ApiError> {
    refuse_other_settings(&request.spec)?;
    if request.spec.ca_config.force_rotate != 0 {
        return Err(ApiError::not_implemented("ForceRotate in a new cluster"));
    }
    // Turn `publish_ipv6` on for a new cluster. The field defaults to off, so that a stored cluster
    // without it opens no port.
    let defaults = ClusterSpec { publish_ipv6: true, ..defaults };
    let mut spec = ClusterSpec { labels: request.spec.labels.clone(), ..defaults.clone() };
    // Clients send this default subnet length even if the user chose none. So only a different
    // length counts as the user's choice.
    let default_len = ClusterSpec::default().subnet_len;
    if !request.default_addr_pool.is_empty() {
        let pools = request.default_addr_pool.iter().map(|pool| ClusterSpec::pool(pool));
        spec.address_pools = pools.collect::<Result<_, _>>().map_err(invalid_pool)?;
        spec.subnet_len = default_len;
    }
    if ![0, u32::from(default_len)].contains(&request.subnet_size) {
        spec.subnet_len = u8::try_from(request.subnet_size)
            .ok()
            .filter(|len| (8..=29).contains(len))
            .ok_or_else(|| {
                ApiError::bad_request(format!(
                    "invalid SubnetSize {}: --default-addr-pool-mask-length must be 8 to 29",
                    request.subnet_size
                ))
            })?;
    }
    spec.check_pools().map_err(invalid_pool)?;
    if !request.gateway_range.is_empty() {
        let invalid =
            |reason: String| ApiError::bad_request(format!("invalid --gateway-range: {reason}"));
        spec.gateway_range = Some(request.gateway_range.parse().map_err(invalid)?);
    }
    if request.data_path_port != 0 {
        spec.data_path_port = u16::try_from(request.data_path_port)
            .ok()
            .filter(|port| (1024..=49151).contains(port))
            .ok_or_else(|| {
                ApiError::bad_request(format!(
                    "invalid DataPathPort {}: must be 1024 to 49151",
                    request.data_path_port
                ))
            })?;
    }
    apply_settings(&mut spec, &request.spec)?;
    spec.external_cas = ca::external(&request.spec.ca_config)?;
    let root = ca::first_root(&request.spec.ca_config)?;
    let has_settings = spec != defaults || root.is_some() || request.spec.publish_ipv6.is_some();
    if request.force_new_cluster && has_settings {
        return Err(ApiError::bad_request(
            "--force-new-cluster keeps the cluster's settings: give only addresses and \
             --availability, and use `swarm update` afterwards",
        ));
    }
    set_inert(&mut spec, &request.spec);
    Ok(InitRequest {
        addresses: addresses(
            &request.listen_addr,
            &request.advertise_addr,
            &request.data_path_addr,
        )?,
        availability: availability(&request.availability)?,
        availability_given: !request.availability.is_empty(),
        spec,
        force_new: request.force_new_cluster,
        autolock: request.auto_lock_managers || request.spec.encryption_config.auto_lock_managers,
        root,
    })
}

/// Applies the settings that both `swarm init` and `swarm update` accept. Omitted settings keep
/// their values.
fn apply_settings(spec: &mut ClusterSpec, input: &api::ClusterSpec) -> Result<(), ApiError> {
    if let Some(limit) = input.orchestration.task_history_retention_limit {
        spec.task_history = u32::try_from(limit).map_err(|_| {
            ApiError::bad_request(format!(
                "invalid --task-history-limit {limit}: must not be negative"
            ))
        })?;
    }
    if let Some(nanos) = input.orchestration.reschedule_after {
        if nanos < NANOS {
            return Err(ApiError::bad_request(
                "invalid --reschedule-after: nodes send a heartbeat once a second, so it must be \
                 at least 1s",
            ));
        }
        spec.reschedule_after_secs = nanos.div_ceil(NANOS);
    }
    if input.ca_config.node_cert_expiry != 0 {
        let seconds = input.ca_config.node_cert_expiry / NANOS;
        if seconds < 3600 {
            return Err(ApiError::bad_request("minimum certificate expiry time must be 1h0m0s"));
        }
        spec.certificate_secs = seconds;
    }
    spec.publish_ipv6 = input.publish_ipv6.unwrap_or(spec.publish_ipv6);
    let EncryptionConfig { key_rotation, data_path_cipher, .. } = &input.encryption_config;
    if let Some(nanos) = *key_rotation {
        if nanos < NANOS {
            return Err(ApiError::bad_request(
                "invalid --key-rotation: keys must be valid for at least 1s",
            ));
        }
        spec.encryption.rotate_secs = nanos / NANOS;
    }
    match data_path_cipher.as_deref() {
        None | Some("") => {}
        Some("auto") => spec.encryption.suite = None,
        Some(name) => {
            let suite = name.parse().map_err(|reason| {
                ApiError::bad_request(format!("invalid --data-path-cipher: {reason}, or auto"))
            })?;
            spec.encryption.suite = Some(suite);
        }
    }
    Ok(())
}

/// Stores the Swarm settings that mesh only displays and never acts on.
///
/// A field is ignored if it is zero or equals the value that is currently displayed. Clients send
/// one of those two when the user did not change the setting.
fn set_inert(stored: &mut ClusterSpec, input: &api::ClusterSpec) {
    let current = spec(stored);
    let set = |setting: &mut Option<u64>, field: fn(&api::ClusterSpec) -> u64| {
        if ![0, field(&current)].contains(&field(input)) {
            *setting = Some(field(input));
        }
    };
    let inert = &mut stored.inert;
    if !input.name.is_empty() {
        inert.name = Some(input.name.clone()).filter(|name| name != NAME);
    }
    set(&mut inert.snapshot_interval, |it| it.raft.snapshot_interval);
    set(&mut inert.log_entries_for_slow_followers, |it| it.raft.log_entries_for_slow_followers);
    set(&mut inert.election_tick, |it| it.raft.election_tick);
    set(&mut inert.heartbeat_tick, |it| it.raft.heartbeat_tick);
    set(&mut inert.heartbeat_period, |it| it.dispatcher.heartbeat_period);
}

/// Applies the body of `POST /swarm/update` to `current`, and returns the new settings. Docker's
/// clients send every field that they know, including unchanged ones.
pub(crate) fn update(
    input: api::ClusterSpec,
    current: &ClusterSpec,
) -> Result<ClusterSpec, ApiError> {
    if !matches!(input.name.as_str(), "" | NAME) && current.inert.name.as_ref() != Some(&input.name)
    {
        return Err(ApiError::bad_request(format!(
            "invalid Name: \"{}\": swarm spec must be named \"default\"",
            input.name
        )));
    }
    refuse_other_settings(&input)?;
    let mut spec = current.clone();
    apply_settings(&mut spec, &input)?;
    set_inert(&mut spec, &input);
    spec.external_cas = ca::external(&input.ca_config)?;
    spec.labels = input.labels;

    // Some clients send a spec without labels. That must not release the hold, since a level that
    // has risen never falls.
    if let Some(hold) = current.labels.get(HOLD_LABEL) {
        spec.labels.entry(HOLD_LABEL.to_owned()).or_insert_with(|| hold.clone());
    }
    Ok(spec)
}

/// Refuses Swarm settings that mesh does not implement. A value is still accepted if it equals
/// Swarm's default or mesh's own fixed value.
fn refuse_other_settings(spec: &api::ClusterSpec) -> Result<(), ApiError> {
    let (raft, period) = (&spec.raft, spec.dispatcher.heartbeat_period);
    let checks = [
        (
            "--snapshot-interval",
            [0, 10_000, SNAPSHOT_ENTRIES].contains(&raft.snapshot_interval),
            format!("10000 (Swarm's default) or {SNAPSHOT_ENTRIES} (mesh's own)"),
        ),
        ("--max-snapshots", raft.keep_old_snapshots == 0, "0".to_owned()),
        (
            "--dispatcher-heartbeat",
            [0, 5 * NANOS, HEARTBEAT_NANOS].contains(&period),
            format!("5s (Swarm's default) or {}s (mesh's own)", HEARTBEAT.as_secs()),
        ),
    ];
    for (flag, is_accepted, values) in checks {
        if !is_accepted {
            let message = format!("{flag} has no effect in mesh: leave it out, or give {values}");
            return Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, message));
        }
    }
    if !spec.task_defaults.is_empty() {
        return Err(ApiError::not_implemented("a default log driver (TaskDefaults)"));
    }
    Ok(())
}

/// `POST /swarm/join`.
pub(crate) fn join(request: api::SwarmJoin) -> Result<JoinRequest, ApiError> {
    if request.remote_addrs.iter().all(|remote| remote.trim().is_empty()) {
        return Err(ApiError::bad_request(
            "at least one RemoteAddr is required to join: give the address of a manager",
        ));
    }
    if request.join_token.is_empty() {
        return Err(ApiError::invalid_token());
    }
    Ok(JoinRequest {
        addresses: addresses(
            &request.listen_addr,
            &request.advertise_addr,
            &request.data_path_addr,
        )?,
        availability: availability(&request.availability)?,
        remotes: request.remote_addrs,
        token: request.join_token,
    })
}

pub(crate) fn availability(text: &str) -> Result<Availability, ApiError> {
    match text.to_ascii_lowercase().as_str() {
        "" | "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        _ => Err(ApiError::bad_request(format!(
            "invalid Availability: \"{text}\": use active, pause or drain"
        ))),
    }
}

/// Parses `--listen-addr`, `--advertise-addr` and `--data-path-addr`.
pub(crate) fn addresses(
    listen: &str,
    advertise: &str,
    data_path: &str,
) -> Result<Addresses, ApiError> {
    let (listen, port) = node_address("--listen-addr", listen)?;
    let port = port.unwrap_or(MANAGER_PORT);
    let (advertised, advertised_port) = node_address("--advertise-addr", advertise)?;
    if advertised_port.is_some_and(|other| other != port) {
        return Err(ApiError::not_implemented(format!(
            "--advertise-addr {advertise}: a port other than that of --listen-addr ({port})"
        )));
    }
    let (data_path, _) = node_address("--data-path-addr", data_path)?;
    let wildcard =
        |address: &NodeAddress| matches!(address, NodeAddress::Ip(ip) if ip.is_unspecified());
    let listen = listen.filter(|address| !wildcard(address));
    Ok(Addresses { listen, port, advertise: advertised, data_path })
}

/// Parses `IP`, `IP:PORT`, `[IP6]:PORT`, `INTERFACE` or `INTERFACE:PORT`.
fn node_address(flag: &str, text: &str) -> Result<(Option<NodeAddress>, Option<u16>), ApiError> {
    if text.is_empty() {
        return Ok((None, None));
    }
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok((Some(NodeAddress::Ip(ip)), None));
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host.trim_start_matches('[').trim_end_matches(']'), Some(port)),
        None => (text, None),
    };
    let number = |port: &str| port.parse::<u16>().ok().filter(|port| *port > 0);
    let port = port.map(|port| {
        number(port).ok_or_else(|| {
            ApiError::bad_request(format!(
                "{flag} {text}: `{port}` is not a valid port: use 1 to 65535"
            ))
        })
    });
    let port = port.transpose()?;
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok((Some(NodeAddress::Ip(ip)), port));
    }
    // An interface name has at most 15 bytes, since `IFNAMSIZ` (16) includes the NUL. The kernel's
    // `dev_valid_name()` also forbids `/`, `:` and whitespace.
    let valid = (1..16).contains(&host.len())
        && !host.contains(|c: char| c == '/' || c == ':' || c.is_whitespace());
    if valid {
        Ok((Some(NodeAddress::Link(host.to_owned())), port))
    } else {
        Err(ApiError::bad_request(format!(
            "{flag} must be an IP address or the name of a network interface: `{text}` is neither"
        )))
    }
}

fn invalid_pool(reason: String) -> ApiError {
    ApiError::bad_request(format!("invalid DefaultAddrPool: {reason}"))
}

#[cfg(test)]
mod tests {
    use mesh_types::Encryption;

    use super::*;

    fn init(request: api::SwarmInit) -> Result<InitRequest, ApiError> {
        super::init(request, ClusterSpec::default())
    }

    #[test]
    fn zero_values_are_defaults() {
        let request = init(api::SwarmInit::default()).unwrap();
        assert_eq!(request.spec, ClusterSpec { publish_ipv6: true, ..ClusterSpec::default() });
        assert_eq!(request.addresses.advertise, None);
    }

    #[test]
    fn only_a_client_that_names_publish_ipv6_changes_it() {
        let input = |publish_ipv6| api::ClusterSpec { publish_ipv6, ..Default::default() };
        let request = |publish_ipv6, force_new_cluster| {
            init(api::SwarmInit {
                spec: input(publish_ipv6),
                force_new_cluster,
                ..Default::default()
            })
        };
        assert!(!request(Some(false), false).unwrap().spec.publish_ipv6);
        assert!(request(None, true).is_ok() && request(Some(true), true).is_err());
        for before in [false, true] {
            let old = ClusterSpec { publish_ipv6: before, ..ClusterSpec::default() };
            assert_eq!(spec(&old).publish_ipv6, Some(before));
            assert_eq!(update(input(None), &old).unwrap(), old);
            assert_eq!(update(input(Some(!before)), &old).unwrap().publish_ipv6, !before);
        }
    }

    #[test]
    fn reschedule_after_is_at_least_one_second() {
        let after = |nanos| {
            let mut request = api::SwarmInit::default();
            request.spec.orchestration.reschedule_after = Some(nanos);
            init(request).map(|request| request.spec)
        };
        let parsed = after(7_500_000_000).unwrap();
        assert_eq!(parsed.reschedule_after_secs, 8);
        assert_eq!(spec(&parsed).orchestration.reschedule_after, Some(8 * NANOS));
        assert!(after(NANOS - 1).unwrap_err().message.contains("--reschedule-after"));
    }

    #[test]
    fn an_update_changes_what_it_names_and_refuses_the_rest_by_name() {
        let old = ClusterSpec { reschedule_after_secs: 60, ..ClusterSpec::default() };
        let input = |change: &dyn Fn(&mut api::ClusterSpec)| {
            let mut input = spec(&old);
            // Docker's clients do not know mesh's own fields and so omit them. Clear those fields
            // to imitate such a client.
            input.orchestration.reschedule_after = None;
            input.encryption_config = EncryptionConfig::default();
            change(&mut input);
            update(input, &old)
        };
        assert_eq!(input(&|_| {}).unwrap(), old);
        let new = input(&|spec| {
            spec.orchestration.task_history_retention_limit = Some(2);
            spec.ca_config.node_cert_expiry = 7200 * NANOS;
            spec.encryption_config.key_rotation = Some(2 * NANOS);
            spec.encryption_config.data_path_cipher = Some("chacha20-poly1305".into());
        });
        let encryption = Encryption { rotate_secs: 2, suite: Some(Suite::Chacha20Poly1305) };
        let expected =
            ClusterSpec { task_history: 2, certificate_secs: 7200, encryption, ..old.clone() };
        assert_eq!(new.unwrap(), expected);
        let refused = |change: &dyn Fn(&mut api::ClusterSpec)| input(change).unwrap_err().message;
        for (word, message) in [
            ("--external-ca", refused(&|s| s.ca_config.external_cas = vec![<_>::default()])),
            ("--dispatcher-heartbeat", refused(&|s| s.dispatcher.heartbeat_period = 1)),
            ("--snapshot-interval", refused(&|s| s.raft.snapshot_interval = 1)),
            ("--max-snapshots", refused(&|s| s.raft.keep_old_snapshots = 1)),
            ("10000 (Swarm's default) or 5000", refused(&|s| s.raft.snapshot_interval = 4000)),
            (
                "5s (Swarm's default) or 1s",
                refused(&|s| s.dispatcher.heartbeat_period = 20 * NANOS),
            ),
            ("default", refused(&|s| s.name = "other".into())),
            ("--key-rotation", refused(&|s| s.encryption_config.key_rotation = Some(NANOS - 1))),
            (
                "aes-256-gcm or chacha20-poly1305, or auto",
                refused(&|s| s.encryption_config.data_path_cipher = Some("des".into())),
            ),
            ("1h0m0s", refused(&|s| s.ca_config.node_cert_expiry = NANOS)),
        ] {
            assert!(message.contains(word), "{word}: {message}");
        }
    }

    #[test]
    fn settings_without_effect_are_shown_as_they_were_set() {
        let raft = api::RaftConfig {
            snapshot_interval: 10_000,
            keep_old_snapshots: 0,
            log_entries_for_slow_followers: 700,
            election_tick: 20,
            heartbeat_tick: 2,
        };
        let dispatcher = api::Dispatcher { heartbeat_period: 5 * NANOS };
        let input = api::ClusterSpec { raft, dispatcher, ..api::ClusterSpec::default() };
        let stored = update(input.clone(), &ClusterSpec::default()).unwrap();
        let view = spec(&stored);
        assert_eq!((&view.raft, &view.dispatcher), (&input.raft, &input.dispatcher));
        assert_eq!(update(view, &stored).unwrap(), stored);
        assert_eq!(update(api::ClusterSpec::default(), &stored).unwrap(), stored);
        let request = api::SwarmInit { spec: input, ..api::SwarmInit::default() };
        assert_eq!(init(request).unwrap().spec, ClusterSpec { publish_ipv6: true, ..stored });
    }

    #[test]
    fn the_cipher_can_be_reset_to_auto() {
        let old = ClusterSpec {
            encryption: Encryption { suite: Some(Suite::Aes256Gcm), ..Encryption::default() },
            ..ClusterSpec::default()
        };
        let mut input = spec(&old);
        assert_eq!(input.encryption_config.data_path_cipher.as_deref(), Some("aes-256-gcm"));
        assert_eq!(input.encryption_config.key_rotation, Some(12 * 3600 * NANOS));
        input.encryption_config.data_path_cipher = Some("auto".into());
        assert_eq!(update(input, &old).unwrap().encryption, Encryption::default());
    }

    #[test]
    fn addresses_are_ips_or_links() {
        let parse = |text| node_address("--advertise-addr", text);
        let ip = |text: &str| Some(NodeAddress::Ip(text.parse().unwrap()));
        let link = Some(NodeAddress::Link("eth0".into()));
        assert_eq!(parse("192.0.2.11"), Ok((ip("192.0.2.11"), None)));
        assert_eq!(parse("192.0.2.11:2377"), Ok((ip("192.0.2.11"), Some(2377))));
        assert_eq!(parse("eth0"), Ok((link.clone(), None)));
        assert_eq!(parse("eth0:99"), Ok((link, Some(99))));
        assert_eq!(parse("::1"), Ok((ip("::1"), None)));
        assert_eq!(parse("[::1]:2377"), Ok((ip("::1"), Some(2377))));
        for bad in ["a name that is too long", "192.0.2.11:0", "192.0.2.11:x", "eth0:99999"] {
            assert_eq!(parse(bad).unwrap_err().status, 400, "{bad}");
        }
    }

    #[test]
    fn managers_listen_on_the_configured_address() {
        let parse = |listen, advertise| addresses(listen, advertise, "");
        for wildcard in ["", "0.0.0.0", "0.0.0.0:2377", "[::]:2377", "::"] {
            let parsed = parse(wildcard, "").unwrap();
            assert_eq!((parsed.listen, parsed.port), (None, 2377), "{wildcard}");
        }
        let parsed = parse("192.0.2.11:2399", "192.0.2.11").unwrap();
        assert_eq!((parsed.listen, parsed.port), (parsed.advertise, 2399));
        assert_eq!(parse("0.0.0.0:2399", "192.0.2.11:2399").unwrap().port, 2399);
        let refused = parse("0.0.0.0:2399", "192.0.2.11:2377").unwrap_err();
        assert!(refused.message.contains("--listen-addr (2399)"), "{refused}");
    }

    #[test]
    fn pools_hold_at_least_one_subnet() {
        let pool = |pool: &str, len| {
            init(api::SwarmInit {
                default_addr_pool: vec![pool.into()],
                subnet_size: len,
                ..api::SwarmInit::default()
            })
        };
        assert!(pool("10.20.0.0/16", 24).is_ok());
        assert!(pool("10.20.0.0/25", 24).is_err());
        assert!(pool("10.20.0.1/16", 24).is_err());
        assert!(pool("fd00::/48", 24).is_err());
        assert!(pool("10.20.0.0/16", 31).is_err());
    }

    #[test]
    fn omitted_pool_settings_use_the_nodes_defaults() {
        let pools = |pool: &str| vec![ClusterSpec::pool(pool).unwrap()];
        let own = ClusterSpec {
            address_pools: pools("10.10.0.0/16"),
            subnet_len: 26,
            ..ClusterSpec::default()
        };
        // Docker's client sends a subnet size of 24 if the user gave none, so 24 alone must not
        // override the node's default.
        for (pool, size, expected) in [
            (None, 0, ("10.10.0.0/16", 26)),
            (None, 24, ("10.10.0.0/16", 26)),
            (None, 25, ("10.10.0.0/16", 25)),
            (Some("10.20.0.0/16"), 24, ("10.20.0.0/16", 24)),
            (Some("10.20.0.0/16"), 28, ("10.20.0.0/16", 28)),
        ] {
            let default_addr_pool = pool.into_iter().map(str::to_owned).collect();
            let input =
                api::SwarmInit { default_addr_pool, subnet_size: size, ..Default::default() };
            let parsed = super::init(input, own.clone()).unwrap().spec;
            let parsed = (parsed.address_pools, parsed.subnet_len);
            assert_eq!(parsed, (pools(expected.0), expected.1), "{pool:?} {size}");
        }
    }
}
