//! `meshctl swarm update`, `swarm ca` and `swarm rotate-gossip-key`.

use std::{
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use mesh_api::{EncryptionConfig, ExternalCa, Node, Status, Swarm, TlsInfo};
use mesh_types::floating::POOL_LABEL;
use serde_json::{Value, json};

use crate::{
    client::{Client, NO_BODY},
    flags::duration,
    output::{print_line, verbatim},
    swarm::{autolock, hold},
};

/// The limit for reading a certificate or key file.
const PEM_BYTES_MAX: u64 = 256 << 10;
/// How often the daemon is polled while a command waits for a rotation to finish.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(crate) struct UpdateArgs {
    /// The number of finished tasks to retain per slot
    #[arg(long, value_name = "N")]
    task_history_limit: Option<i64>,
    /// How long both a node's daemon and its data path must be unresponsive before its tasks are
    /// replaced
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    reschedule_after: Option<u64>,
    /// The validity period of node certificates, starting with their next renewal
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    cert_expiry: Option<u64>,
    /// Encrypt the managers' keys on disk: a restarted manager then needs `swarm unlock`
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    autolock: Option<bool>,
    /// Also publish ports on the nodes' IPv6 addresses, including global addresses
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    publish_ipv6: Option<bool>,
    /// Keep the cluster at its feature level, so that nodes can go back to 0.5 after an upgrade.
    /// Otherwise the level rises once every node runs 0.6. Newer features are refused until
    /// --hold-level=false
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "BOOL")]
    hold_level: Option<bool>,
    /// The floating addresses that services may have: addresses, ranges such as
    /// 192.0.2.100-192.0.2.120, and prefixes. With routed: before it, an entry is served by all
    /// nodes, behind a BGP router. Replaces the pool; '' empties it (may be repeated)
    #[arg(long, value_name = "ADDRESSES")]
    address_pool: Vec<String>,
    /// A server that signs the nodes' certificates: protocol=cfssl,url=URL (may be repeated)
    #[arg(long, value_parser = external_ca, value_name = "SPEC")]
    external_ca: Vec<ExternalCa>,
    #[command(flatten)]
    encryption: EncryptionArgs,
    #[command(flatten)]
    inert: InertArgs,
}

/// Swarm's settings that have no effect in mesh. The daemon decides which values it accepts.
#[derive(Debug, Default, Args)]
pub(crate) struct InertArgs {
    /// Accepted for compatibility but ignored: the Raft log compacts itself
    #[arg(long, value_name = "N")]
    pub(crate) snapshot_interval: Option<u64>,
    /// Accepted for compatibility but ignored: old Raft snapshots are not kept
    #[arg(long, value_name = "N")]
    pub(crate) max_snapshots: Option<u64>,
    /// Accepted for compatibility but ignored: use --reschedule-after
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) dispatcher_heartbeat: Option<u64>,
}

/// The settings of encrypted networks.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct EncryptionArgs {
    /// How often the keys of encrypted networks are replaced: at least 1s; 12h in a new cluster
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    key_rotation: Option<u64>,
    /// The cipher of encrypted networks. `auto`, the default, uses AES-256-GCM between nodes whose
    /// CPUs both have AES instructions, and ChaCha20-Poly1305 otherwise. Single packets are
    /// encrypted with ChaCha20-Poly1305 in BPF, which is faster for them, unless you choose
    /// `aes-256-gcm`
    #[arg(long, value_name = "CIPHER", value_parser = ["auto", "aes-256-gcm", "chacha20-poly1305"])]
    data_path_cipher: Option<String>,
}

impl EncryptionArgs {
    pub(crate) fn config(self) -> EncryptionConfig {
        let Self { key_rotation, data_path_cipher } = self;
        EncryptionConfig { key_rotation, data_path_cipher, ..EncryptionConfig::default() }
    }
}

pub(crate) async fn update(client: &Client, args: UpdateArgs) -> Result<()> {
    let mut swarm: Value = client.get("/swarm").await?;
    let mut spec = swarm["Spec"].take();
    let locked = spec["EncryptionConfig"]["AutoLockManagers"] == true;
    if args.hold_level == Some(true) {
        hold::check(client).await?;
    }
    if !edit(&mut spec, &args) {
        bail!(crate::usage::Usage(
            "nothing to change: use --task-history-limit, --reschedule-after, --cert-expiry, \
             --autolock, --publish-ipv6, --hold-level, --address-pool, --external-ca, \
             --key-rotation or --data-path-cipher"
                .into()
        ));
    }
    let version = &swarm["Version"]["Index"];
    client.post_unit(&format!("/swarm/update?version={version}"), Some(&spec)).await?;
    print_line("Swarm updated.")?;
    if args.autolock == Some(true) && !locked {
        autolock::show(client, false).await?;
    }
    if let Some(is_held) = args.hold_level {
        hold::show(client, is_held).await?;
    }
    Ok(())
}

/// Applies the flags to the cluster's spec. Returns whether any flag was given.
fn edit(spec: &mut Value, args: &UpdateArgs) -> bool {
    let changes = [
        ("Orchestration", "TaskHistoryRetentionLimit", args.task_history_limit.map(|n| json!(n))),
        ("Orchestration", "RescheduleAfter", args.reschedule_after.map(|n| json!(n))),
        ("Raft", "SnapshotInterval", args.inert.snapshot_interval.map(|n| json!(n))),
        ("Raft", "KeepOldSnapshots", args.inert.max_snapshots.map(|n| json!(n))),
        ("Dispatcher", "HeartbeatPeriod", args.inert.dispatcher_heartbeat.map(|n| json!(n))),
        ("CAConfig", "NodeCertExpiry", args.cert_expiry.map(|n| json!(n))),
        (
            "CAConfig",
            "ExternalCAs",
            (!args.external_ca.is_empty()).then(|| json!(args.external_ca)),
        ),
        ("EncryptionConfig", "AutoLockManagers", args.autolock.map(|on| json!(on))),
        ("EncryptionConfig", "KeyRotation", args.encryption.key_rotation.map(|n| json!(n))),
        (
            "EncryptionConfig",
            "DataPathCipher",
            args.encryption.data_path_cipher.as_ref().map(|name| json!(name)),
        ),
    ];
    let mut changed = false;
    if let Some(on) = args.publish_ipv6 {
        spec["PublishIPv6"] = json!(on);
        changed = true;
    }
    if let Some(is_held) = args.hold_level {
        hold::edit(spec, is_held);
        changed = true;
    }
    match args.address_pool.join(",") {
        _ if args.address_pool.is_empty() => {}
        pool if pool.is_empty() => {
            spec["Labels"].as_object_mut().and_then(|labels| labels.remove(POOL_LABEL));
        }
        pool => spec["Labels"][POOL_LABEL] = json!(pool),
    }
    changed |= !args.address_pool.is_empty();
    for (part, key, value) in changes {
        if let Some(value) = value {
            spec[part][key] = value;
            changed = true;
        }
    }
    changed
}

#[derive(Debug, Args)]
pub(crate) struct CaArgs {
    /// Rotate the root CA: every node gets a new certificate, then the old root is dropped and the
    /// join tokens change. A node that is down must return within an hour, or join again; `node rm`
    /// stops the wait for that node
    #[arg(long)]
    rotate: bool,
    /// With --rotate: your own root certificate, in PEM format
    #[arg(long, requires = "rotate", value_name = "FILE")]
    ca_cert: Option<PathBuf>,
    /// With --ca-cert: the certificate's key, in PEM format (PKCS #8)
    #[arg(long, requires = "ca_cert", value_name = "FILE")]
    ca_key: Option<PathBuf>,
    /// With --rotate: the validity period of node certificates
    #[arg(long, requires = "rotate", value_parser = duration, value_name = "DURATION")]
    cert_expiry: Option<u64>,
    /// A server that signs the nodes' certificates: protocol=cfssl,url=URL (may be repeated)
    #[arg(long, requires = "ca_cert", value_parser = external_ca, value_name = "SPEC")]
    external_ca: Vec<ExternalCa>,
    /// With --rotate: do not wait for the rotation to finish
    #[arg(short, long, requires = "rotate")]
    detach: bool,
    /// With --rotate: print nothing
    #[arg(short, long, requires = "rotate")]
    quiet: bool,
}

pub(crate) async fn root(client: &Client, args: &CaArgs) -> Result<()> {
    if args.rotate {
        rotate(client, args).await?;
    }
    if args.detach || args.quiet {
        return Ok(());
    }
    let swarm: Swarm = client.get("/swarm").await?;
    verbatim(swarm.tls_info.trust_root.trim_end())
}

/// Parses a value of `--external-ca`. The daemon validates the fields.
pub(crate) fn external_ca(text: &str) -> Result<ExternalCa> {
    let mut ca = ExternalCa::default();
    for field in text.split(',') {
        match field.split_once('=') {
            Some(("protocol", protocol)) => ca.protocol = protocol.into(),
            Some(("url", url)) => ca.url = url.into(),
            Some(("cacert", file)) => ca.ca_cert = pem(Path::new(file))?,
            _ => bail!("invalid field `{field}`: use protocol=cfssl, url=URL or cacert=FILE"),
        }
    }
    Ok(ca)
}

fn pem(file: &Path) -> Result<String> {
    let text = File::open(file).and_then(|file| io::read_to_string(file.take(PEM_BYTES_MAX)));
    let text = text.with_context(|| format!("cannot read {} as PEM", file.display()))?;
    // Reject an empty file here. The daemon would take an empty certificate or key as a request to
    // generate its own root CA.
    ensure!(text.contains("-----BEGIN "), "{} is not in PEM format", file.display());
    Ok(text)
}

async fn rotate(client: &Client, args: &CaArgs) -> Result<()> {
    let mut swarm: Value = client.get("/swarm").await?;
    let mut spec = swarm["Spec"].take();
    let rotations = spec["CAConfig"]["ForceRotate"].as_u64().unwrap_or_default();
    spec["CAConfig"]["ForceRotate"] = json!(rotations + 1);
    for (key, file) in [("SigningCACert", &args.ca_cert), ("SigningCAKey", &args.ca_key)] {
        if let Some(file) = file {
            spec["CAConfig"][key] = json!(pem(file)?);
        }
    }
    if !args.external_ca.is_empty() {
        spec["CAConfig"]["ExternalCAs"] = json!(args.external_ca);
    }
    if let Some(expiry) = args.cert_expiry {
        spec["CAConfig"]["NodeCertExpiry"] = json!(expiry);
    }
    let version = &swarm["Version"]["Index"];
    client.post_unit(&format!("/swarm/update?version={version}"), Some(&spec)).await?;
    if args.detach {
        return Ok(());
    }
    let mut last_line = String::new();
    loop {
        let swarm: Swarm = client.get("/swarm").await?;
        let nodes: Vec<Node> = client.get("/nodes").await?;
        let progress = progress(&swarm, &nodes);
        let line = progress.to_string();
        if line != last_line && !args.quiet {
            print_line(&line)?;
            last_line = line;
        }
        if progress.done {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The nodes' progress in a rotation of the root certificate.
#[derive(Debug, PartialEq, Eq)]
struct Progress {
    renewed: usize,
    nodes: usize,
    down: usize,
    done: bool,
}

impl std::fmt::Display for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { renewed, nodes, down, done } = self;
        write!(f, "{renewed} of {nodes} nodes have certificates of the new root")?;
        if *down > 0 {
            write!(f, ", {down} down and not renewed")?;
        }
        if *done { f.write_str("; the old one is dropped") } else { Ok(()) }
    }
}

fn progress(swarm: &Swarm, nodes: &[Node]) -> Progress {
    let expected = &swarm.tls_info;
    let issuer =
        |info: &TlsInfo| (info.cert_issuer_subject.clone(), info.cert_issuer_public_key.clone());
    let is_renewed = |node: &&Node| issuer(&node.description.tls_info) == issuer(expected);
    let down = |node: &&Node| !is_renewed(node) && node.status.state == "down";
    let trusts = |node: &Node| down(&node) || node.description.tls_info == *expected;
    Progress {
        renewed: nodes.iter().filter(is_renewed).count(),
        nodes: nodes.len(),
        down: nodes.iter().filter(down).count(),
        done: !swarm.root_rotation_in_progress && nodes.iter().all(trusts),
    }
}

pub(crate) async fn rotate_gossip_key(client: &Client, detach: bool) -> Result<()> {
    let before: Status = client.get("/mesh/status").await?;
    client.post_unit("/mesh/gossip-key/rotate", NO_BODY).await?;
    if detach {
        return Ok(());
    }
    loop {
        let now: Status = client.get("/mesh/status").await?;
        if now.gossip_key.epoch > before.gossip_key.epoch && !now.gossip_key.rotating {
            let epoch = now.gossip_key.epoch;
            return print_line(format!("Gossip key {epoch} is in use; the one before is dropped."));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rotation_is_done_when_nobody_trusts_the_old_root() {
        let info = |root: &str, issuer: &str| TlsInfo {
            trust_root: root.into(),
            cert_issuer_subject: String::new(),
            cert_issuer_public_key: issuer.into(),
        };
        let node = |state: &str, info: TlsInfo| {
            let mut node = Node::default();
            node.status.state = state.into();
            node.description.tls_info = info;
            node
        };
        let mut swarm = Swarm { tls_info: info("old", "new"), ..Swarm::default() };
        swarm.root_rotation_in_progress = true;
        let mut nodes = [
            node("ready", info("old new", "new")),
            node("ready", info("old", "old")),
            node("down", info("old", "old")),
        ];
        let actual = progress(&swarm, &nodes);
        assert_eq!(actual, Progress { renewed: 1, nodes: 3, down: 1, done: false });
        swarm.tls_info = info("new", "new");
        swarm.root_rotation_in_progress = false;
        assert!(!progress(&swarm, &nodes).done);
        for node in &mut nodes[..2] {
            node.description.tls_info = info("new", "new");
        }
        let actual = progress(&swarm, &nodes);
        assert!(actual.done);
        assert_eq!(
            actual.to_string(),
            "2 of 3 nodes have certificates of the new root, 1 down and not renewed; the old one \
             is dropped"
        );
    }

    #[test]
    fn an_update_changes_only_the_named_fields() {
        let none = UpdateArgs {
            task_history_limit: None,
            reschedule_after: None,
            cert_expiry: None,
            autolock: None,
            publish_ipv6: None,
            hold_level: None,
            address_pool: Vec::new(),
            external_ca: Vec::new(),
            encryption: EncryptionArgs::default(),
            inert: InertArgs::default(),
        };
        let mut spec =
            json!({"Name": "default", "Orchestration": {"TaskHistoryRetentionLimit": 5}});
        assert!(!edit(&mut spec, &none));
        assert!(edit(
            &mut spec,
            &UpdateArgs { cert_expiry: Some(7), publish_ipv6: Some(false), ..none }
        ));
        assert_eq!(spec["PublishIPv6"], false);
        assert_eq!(spec["CAConfig"]["NodeCertExpiry"], 7);
        assert_eq!(spec["EncryptionConfig"], Value::Null);
        assert_eq!(spec["Orchestration"]["TaskHistoryRetentionLimit"], 5);
    }
}
