//! The table of all `mesh.*` labels.

use std::collections::BTreeSet;

use mesh_types::{
    autoscale::AUTOSCALE_LABEL,
    balance::{
        AFFINITY_LABEL, AFFINITY_TIMEOUT_LABEL, ALGORITHM_LABEL, Balancing, EJECT_LABEL,
        PREFER_LABEL, WEIGHT_LABEL,
    },
    bandwidth::{BANDWIDTH_LABEL, Bandwidth},
    binding::{BINDINGS_LABEL, Bindings},
    canary::{CANARY_LABEL, TRIAL_LABEL},
    container::API_LABEL,
    egress::{EGRESS_LABEL, EGRESS_TO_LABEL},
    floating::{ADDRESS_LABEL, BGP_LABEL, POOL_LABEL, parse_addresses},
    host_access::{DEVICES_LABEL, PRIVILEGED_LABEL},
    label_keys::{
        IMPORT_HELPER_LABEL, IMPORT_LABEL, PROGRESS_DEADLINE_LABEL, REBALANCE_LABEL, RUNTIME_LABEL,
        SCHEDULE_LABEL, VERSION_OF_LABEL, VOLUMES_LABEL,
    },
    plain_text::quoted,
    policy::{ALLOW_FROM, ALLOW_TO, POLICY},
    record::NodeRecord,
    routes::{ROUTES_LABEL, parse_routes},
    spec::{HOLD_LABEL, Labels, PINNED_LABEL, ServiceMode, ServiceSpec, VIP_LABEL},
    stop::{DRAIN_LABEL, parse_drain_timeout},
    zone::{NAME_LABEL, PUBLIC_ADDRESS_LABEL, parse_names},
};

use super::row::{Grants, Label, Parser};
use crate::{
    check::{autoscale, canary},
    model::{GrantKind, local_data::VolumePolicy},
    store::Store,
};

/// What the manual says of a value that users do not write.
pub(super) const SET_BY_MESH: &str = "set by mesh";

/// A row that says nothing of grants is closed to deployers.
const DEFAULT: Label = Label {
    key: "",
    on: "service",
    value: "",
    meaning: "",
    parser: Parser::Reader,
    grant: Grants::Key,
    warns_if_misplaced: false,
    in_effect: None,
};

/// The labels, in the order in which a spec's are checked.
pub(crate) static TABLE: &[Label] = &[
    // `check::policy` parses these four, once they are to take effect.
    Label {
        key: ALLOW_FROM,
        value: "rules like `api:5432`, or `none`",
        meaning: "its [allowed clients](policy.md)",
        grant: Grants::None,
        in_effect: Some(|_, service| service.has_policy),
        ..DEFAULT
    },
    Label {
        key: ALLOW_TO,
        value: "rules, or `none`",
        meaning: "the [servers that it may call](policy.md)",
        grant: Grants::None,
        in_effect: Some(|_, service| service.has_policy),
        ..DEFAULT
    },
    Label {
        key: POLICY,
        value: "**`enforce`**, `audit`",
        meaning: "the mode of its [rules](policy.md)",
        grant: Grants::None,
        in_effect: Some(|_, service| service.has_policy),
        ..DEFAULT
    },
    Label {
        key: POLICY,
        on: "network",
        value: "`deny`",
        meaning: "that members get only what [rules](policy.md) allow",
        grant: Grants::None,
        ..DEFAULT
    },
    // The store parses these six, in the transaction that leases their values.
    Label {
        key: VIP_LABEL,
        value: "addresses",
        meaning: "[fixed VIPs](networks.md)",
        warns_if_misplaced: true,
        ..DEFAULT
    },
    Label {
        key: ADDRESS_LABEL,
        value: "addresses",
        meaning: "its [floating addresses](addresses.md)",
        grant: Grants::Each(GrantKind::Address, |_, value| texts(parse_addresses(value))),
        warns_if_misplaced: true,
        ..DEFAULT
    },
    Label {
        key: EGRESS_LABEL,
        value: "one address of each IP version",
        meaning: "its [outgoing address](outgoing.md)",
        grant: Grants::EachAndKey(GrantKind::Address, |_, value| texts(parse_addresses(value))),
        warns_if_misplaced: true,
        in_effect: Some(|_, service| service.egress_since.is_some()),
        ..DEFAULT
    },
    Label {
        key: EGRESS_TO_LABEL,
        value: "prefixes",
        meaning: "the destinations that see its [outgoing address](outgoing.md)",
        grant: Grants::None,
        warns_if_misplaced: true,
        ..DEFAULT
    },
    Label {
        key: NAME_LABEL,
        value: "names like `www,*.shop,@`",
        meaning: "its names in the [DNS zone](zone.md)",
        grant: Grants::Each(GrantKind::DnsName, |_, value| texts(parse_names(value))),
        warns_if_misplaced: true,
        in_effect: Some(|store, service| !store.dns_names_of(service.id).is_empty()),
        ..DEFAULT
    },
    Label {
        key: ROUTES_LABEL,
        value: "prefixes",
        meaning: "the ranges whose [gateway](routes.md) it is",
        grant: Grants::Each(GrantKind::Route, |_, value| texts(parse_routes(value))),
        warns_if_misplaced: true,
        in_effect: Some(|store, service| !store.routes_of(service).is_empty()),
        ..DEFAULT
    },
    // Nodes get these six in the service's record.
    Label {
        key: ALGORITHM_LABEL,
        value: "**`maglev`**, `source-hash`, `round-robin`, `weighted`, `least-connections`",
        meaning: "the [balancing](balancing.md) algorithm",
        parser: Parser::Value(|value| parse_balancing(ALGORITHM_LABEL, value)),
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: WEIGHT_LABEL,
        value: "like `2,w1=3,web.2=5`",
        meaning: "the backends' [weights](balancing.md)",
        parser: Parser::Value(|value| parse_balancing(WEIGHT_LABEL, value)),
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: AFFINITY_LABEL,
        value: "`client-ip`, **`none`**",
        meaning: "whether a client [keeps its backend](balancing.md)",
        parser: Parser::Value(|value| parse_balancing(AFFINITY_LABEL, value)),
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: AFFINITY_TIMEOUT_LABEL,
        value: "a duration",
        meaning: "how long that [affinity](balancing.md) lasts",
        parser: Parser::Value(|value| parse_balancing(AFFINITY_TIMEOUT_LABEL, value)),
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: PREFER_LABEL,
        value: "`node`, `label:KEY`, **`none`**",
        meaning: "a preference for [nearby backends](balancing.md)",
        parser: Parser::Value(|value| parse_balancing(PREFER_LABEL, value)),
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: EJECT_LABEL,
        value: "`true`, **`false`**, a duration",
        meaning: "the [ejection](balancing.md) of failing backends",
        parser: Parser::Value(|value| parse_balancing(EJECT_LABEL, value)),
        grant: Grants::None,
        ..DEFAULT
    },
    // Workers need no upgrade for this, because they apply whatever timeout they receive.
    Label {
        key: DRAIN_LABEL,
        value: "a duration up to 24h; **`10s`**",
        meaning: "how long a [stopping task's](services.md) connections may last",
        parser: Parser::Value(|value| parse_drain_timeout(value).map(drop)),
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: AUTOSCALE_LABEL,
        value: "like `min=2,max=10,cpu=60%`, or **`off`**",
        meaning: "[autoscaling](scaling.md)",
        parser: Parser::Spec(|spec| autoscale::settings(spec).err()),
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: CANARY_LABEL,
        value: "a percentage",
        meaning: "the [canary's](canaries.md) share of connections",
        parser: Parser::Spec(|spec| canary::settings(spec).err()),
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: TRIAL_LABEL,
        value: "a duration",
        meaning: "the trial before an [automatic promotion](canaries.md)",
        parser: Parser::Spec(|spec| canary::settings(spec).err()),
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: REBALANCE_LABEL,
        value: "`auto`",
        meaning: "[rebalancing](rebalancing.md) when a node joins or returns",
        parser: Parser::Spec(rebalance_error),
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: VOLUMES_LABEL,
        value: "**`stay`**, `any`",
        meaning: "whether its tasks [wait for their data](volumes.md#a-task-stays-with-its-data), \
                  or start on any node without it",
        parser: Parser::Value(parse_volumes),
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: BANDWIDTH_LABEL,
        on: "service, standalone container",
        value: "like `out=20mbit,in=50mbit`",
        meaning: "the [bandwidth limit](bandwidth.md) of each task",
        parser: Parser::Value(parse_bandwidth),
        grant: Grants::None,
        in_effect: Some(|_, service| !service.bandwidth.is_unlimited()),
        ..DEFAULT
    },
    // `check::ports` parses this one, and compares it with the bindings that the service has.
    Label {
        key: BINDINGS_LABEL,
        value: "like `eth1,127.0.0.1:8080`",
        meaning: "where its [ports](ports.md) answer",
        grant: Grants::Each(GrantKind::Address, bound_in_pool),
        in_effect: Some(|_, service| service.binds),
        ..DEFAULT
    },
    // The API turns these five into fields of the spec, which have levels and grants of their own.
    Label {
        key: API_LABEL,
        value: "`read`",
        meaning: "a [read-only API socket](discovery.md) in its tasks",
        grant: Grants::NamedKey,
        warns_if_misplaced: true,
        ..DEFAULT
    },
    Label {
        key: DEVICES_LABEL,
        value: "like `/dev/dri,/dev/ttyUSB0:r`",
        meaning: "its [devices](devices.md)",
        grant: Grants::None,
        warns_if_misplaced: true,
        ..DEFAULT
    },
    Label {
        key: PRIVILEGED_LABEL,
        value: "`true`, **`false`**",
        meaning: "[privileged](devices.md) tasks",
        grant: Grants::None,
        warns_if_misplaced: true,
        ..DEFAULT
    },
    Label {
        key: PROGRESS_DEADLINE_LABEL,
        value: "a duration",
        meaning: "how long a task of an [update](services.md) may take to start",
        grant: Grants::None,
        ..DEFAULT
    },
    Label {
        key: RUNTIME_LABEL,
        on: "service's containers (`--container-label`)",
        value: "**`oci`**, `process`",
        meaning: "whether tasks are [containers or host programs](containers.md)",
        grant: Grants::None,
        ..DEFAULT
    },
    // The API parses this one.
    Label {
        key: SCHEDULE_LABEL,
        on: "job",
        value: "a cron expression, in UTC",
        meaning: "its [schedule](jobs.md)",
        grant: Grants::None,
        ..DEFAULT
    },
    // The rest are on other objects than services, or set by mesh itself.
    Label {
        key: POOL_LABEL,
        on: "cluster",
        value: "addresses, ranges, prefixes",
        meaning: "the pool of [floating addresses](addresses.md)",
        ..DEFAULT
    },
    Label {
        key: HOLD_LABEL,
        on: "cluster",
        value: "`true`, `false`",
        meaning: "whether the level is [held](upgrading.md#the-way-back)",
        ..DEFAULT
    },
    Label {
        key: BGP_LABEL,
        on: "node",
        value: "**`true`**, `false`",
        meaning: "whether it [needs a BGP session](bgp.md#without-bgp) for routed addresses",
        parser: Parser::Node(|value| flag_error(BGP_LABEL, value)),
        ..DEFAULT
    },
    Label {
        key: PUBLIC_ADDRESS_LABEL,
        on: "node",
        value: "addresses",
        meaning: "its addresses in the [DNS zone](zone.md)",
        parser: Parser::Node(|value| addresses_error(PUBLIC_ADDRESS_LABEL, value)),
        ..DEFAULT
    },
    Label {
        key: EGRESS_LABEL,
        on: "node",
        value: "addresses",
        meaning: "its further addresses that may be [outgoing ones](outgoing.md)",
        parser: Parser::Node(|value| addresses_error(EGRESS_LABEL, value)),
        ..DEFAULT
    },
    Label {
        key: NodeRecord::METERED_LABEL,
        on: "node",
        value: "`true`, **`false`**",
        meaning: "whether its link is [metered](networks.md#metered-links)",
        parser: Parser::Node(|value| flag_error(NodeRecord::METERED_LABEL, value)),
        ..DEFAULT
    },
    Label {
        key: "mesh.bench",
        on: "network",
        value: SET_BY_MESH,
        meaning: "a temporary network of [`network bench`](networks.md)",
        ..DEFAULT
    },
    Label {
        key: IMPORT_LABEL,
        value: SET_BY_MESH,
        meaning: "that an [import](from-swarm.md) has stopped it",
        ..DEFAULT
    },
    Label {
        key: IMPORT_HELPER_LABEL,
        on: "service, network, image",
        value: SET_BY_MESH,
        meaning: "a temporary object of an [import](from-swarm.md)",
        ..DEFAULT
    },
    Label {
        key: PINNED_LABEL,
        value: SET_BY_MESH,
        meaning: "that an [import](from-swarm.md) keeps it with its data",
        ..DEFAULT
    },
    Label {
        key: VERSION_OF_LABEL,
        on: "secret, config",
        value: SET_BY_MESH,
        meaning: "the name behind a [rotated](stacks.md) version",
        grant: Grants::None,
        ..DEFAULT
    },
];

/// Parses one label of balancing alone. An update tolerates errors that the service already had,
/// and such an error must not hide a new one in another label.
fn parse_balancing(key: &str, value: &str) -> Result<(), String> {
    let alone = Labels::from([(key.to_owned(), value.to_owned())]);
    Balancing::from_labels(&alone).map(drop).map_err(|error| error.to_string())
}

fn parse_bandwidth(value: &str) -> Result<(), String> {
    value.parse::<Bandwidth>().map(drop).map_err(|error| error.to_string())
}

fn parse_volumes(value: &str) -> Result<(), String> {
    match VolumePolicy::parse(value) {
        Some(_) => Ok(()),
        None => Err(format!("use stay or any, not {}", quoted(value))),
    }
}

fn flag_error(key: &str, value: &str) -> Option<String> {
    value.parse::<bool>().is_err().then(|| format!("label {key} must be true or false"))
}

fn addresses_error(key: &str, value: &str) -> Option<String> {
    let reason = parse_addresses(value).err()?;
    Some(format!("label {key}: {reason}"))
}

fn rebalance_error(spec: &ServiceSpec) -> Option<String> {
    let reason = match (spec.labels.get(REBALANCE_LABEL)?.as_str(), spec.mode) {
        ("off", _) => return None,
        ("auto", ServiceMode::Replicated { .. }) => format!(
            "tasks that write to the mount at {} never move, so remove the label or make the mount \
             read-only",
            quoted(&spec.task.container.writable_mount()?.target)
        ),
        ("auto", _) => {
            "only the tasks of a replicated service can move, so remove the label".to_owned()
        }
        (other, _) => format!("use auto or off, not {}", quoted(other)),
    };
    Some(format!("invalid label {REBALANCE_LABEL}: {reason}"))
}

/// A label that does not parse needs no grant, because the store leases nothing for it.
fn texts<T: ToString>(parsed: Result<BTreeSet<T>, String>) -> Vec<String> {
    parsed.unwrap_or_default().iter().map(ToString::to_string).collect()
}

fn bound_in_pool(store: &Store, value: &str) -> Vec<String> {
    let bindings: Bindings = value.parse().unwrap_or_default();
    store.in_address_pool(&bindings).iter().map(ToString::to_string).collect()
}
