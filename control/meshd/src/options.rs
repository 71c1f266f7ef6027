//! The daemon's options. Every option is a flag, an environment variable and a key of the
//! configuration file ([`crate::config`]). The options for tests are only flags.

mod conflicts;
mod derived;
mod values;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use clap::{ArgAction, Args, builder::BoolishValueParser};
use mesh_control::model::GatewayRange;
use mesh_image::ProxyUrl;
use mesh_linux::PublishOn;
use mesh_types::{container::Ulimit, generic::Generic, record::NodeRecord, spec::Labels, zone};

pub use self::values::{BackendChoice, Balancer, BuildKit, List, Pools, Sockets};
use self::values::{
    absolute, conntrack_entries, devices, directories, dns_sockets, fixed_port, host_names, hosts,
    labels, link, list, log_filter, log_options, netns_name, node_name, own_address, pools,
    publish_on, ulimits,
};
use crate::log::LogFormat;

/// Options of the daemon.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The directory for the node's identity, raft log and tasks.
    #[arg(
        long,
        env = "MESH_STATE_DIR",
        default_value = "/var/lib/mesh",
        value_parser = absolute,
        value_name = "DIR"
    )]
    pub state_dir: PathBuf,
    /// The unix socket of the API.
    #[arg(
        long,
        env = "MESH_SOCKET",
        default_value = mesh_api::DEFAULT_SOCKET,
        value_parser = absolute,
        value_name = "PATH"
    )]
    pub socket: PathBuf,
    /// The group that may use the API's socket besides root; its members effectively have root
    /// access. By default `mesh`, if that group exists.
    #[arg(long, env = "MESH_SOCKET_GROUP", value_name = "GROUP")]
    pub socket_group: Option<String>,
    /// The node's name. Defaults to the host name.
    #[arg(long, env = "MESH_NODE_NAME", value_parser = node_name, value_name = "NAME")]
    pub node_name: Option<String>,
    /// Labels of this machine, for constraints on `engine.labels`. (`node update` sets
    /// `node.labels`.)
    #[arg(
        long,
        env = "MESH_ENGINE_LABELS",
        value_parser = labels,
        value_name = "KEY=VALUE,..."
    )]
    pub engine_labels: Option<Labels>,
    /// Resources that tasks can reserve with `service create --generic-resource`, by count or by
    /// name: ssd=4,gpu=UUID1,gpu=UUID2.
    #[arg(
        long,
        env = "MESH_GENERIC_RESOURCES",
        default_value = "",
        hide_default_value = true,
        value_parser = Generic::parse,
        value_name = "KIND=N|KIND=NAME,..."
    )]
    pub generic_resources: Generic,
    /// Run the tasks of privileged services, which have every capability and every device.
    #[arg(
        long,
        env = "MESH_ALLOW_PRIVILEGED",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = false,
        value_parser = BoolishValueParser::new(),
        value_name = "BOOL"
    )]
    pub allow_privileged: bool,
    /// The devices that services may ask for, as paths or CDI names: /dev/dri,/dev/ttyUSB*
    #[arg(
        long,
        env = "MESH_ALLOW_DEVICES",
        default_value = "",
        hide_default_value = true,
        value_parser = devices,
        value_name = "DEVICE,..."
    )]
    pub allow_devices: List,
    /// The directories of CDI files, which describe devices such as GPUs; later directories take
    /// precedence.
    #[arg(
        long,
        env = "MESH_CDI_SPEC_DIRS",
        default_value = "/etc/cdi,/var/run/cdi",
        value_parser = directories,
        value_name = "DIR,..."
    )]
    pub cdi_spec_dirs: List,
    /// The address at which other nodes reach this one, unless `swarm init` or `join` gives one.
    #[arg(long, env = "MESH_ADVERTISE_ADDR", value_parser = own_address, value_name = "IP")]
    pub advertise_addr: Option<IpAddr>,
    /// The address of this node's tunnels. Defaults to the advertised address.
    #[arg(long, env = "MESH_DATA_PATH_ADDR", value_parser = own_address, value_name = "IP")]
    pub data_path_addr: Option<IpAddr>,
    /// The underlay link. Defaults to the link that has the data path address.
    #[arg(long, env = "MESH_UPLINK", value_parser = link, value_name = "LINK")]
    pub uplink: Option<String>,
    /// Where published ports answer: on `all` addresses, or on the listed links, addresses and
    /// prefixes. The default is `all`; an upgraded node keeps the addresses that it had.
    #[arg(long, env = "MESH_PUBLISH_ON", value_parser = publish_on, value_name = "all|LINK|IP,...")]
    pub publish_on: Option<PublishOn>,
    /// The load balancer for external clients of published ports: the BPF programs (ebpf),
    /// or the kernel's IPVS (ipvs). Nodes of one cluster may differ.
    #[arg(
        long,
        env = "MESH_BALANCER",
        default_value = "ebpf",
        value_enum,
        value_name = "BALANCER"
    )]
    pub balancer: Balancer,
    /// The network namespace that IPVS runs in, by its name for `ip netns exec`.
    #[arg(
        long,
        env = "MESH_IPVS_NETNS",
        default_value = "mesh-lb",
        value_parser = netns_name,
        value_name = "NAME"
    )]
    pub ipvs_netns: String,
    /// The pool for the subnets of networks, if this node creates the cluster. `swarm init
    /// --default-addr-pool` overrides it.
    #[arg(
        long,
        env = "MESH_DEFAULT_ADDR_POOL",
        default_value = "10.0.0.0/8",
        value_parser = pools,
        value_name = "SUBNET,..."
    )]
    pub default_addr_pool: Pools,
    /// The prefix length of those subnets.
    #[arg(
        long,
        env = "MESH_DEFAULT_ADDR_POOL_MASK_LENGTH",
        default_value_t = 24,
        value_parser = clap::value_parser!(u32).range(8..=29),
        value_name = "BITS"
    )]
    pub default_addr_pool_mask_length: u32,
    /// The range of the addresses by which tasks reach the outside (gw0), if this node creates the
    /// cluster. Defaults to 10.59.0.0/16, unless the host uses that range. `meshctl swarm init
    /// --gateway-range` overrides it.
    #[arg(long, env = "MESH_GATEWAY_RANGE", value_name = "SUBNET")]
    pub gateway_range: Option<GatewayRange>,
    /// The pools of local networks, with the prefix length of their subnets: 10.200.0.0/16:24. The
    /// network `bridge` takes the first free subnet. Defaults to Docker's pools.
    #[arg(long, env = "MESH_LOCAL_ADDR_POOLS", value_name = "RANGE[:BITS],...")]
    pub local_addr_pools: Option<mesh_local::networks::Pools>,
    /// Whether a container's published ports answer on IPv6 if its network has only IPv4. `auto` is
    /// `on`, unless a release before 0.4 has used the state directory.
    #[arg(long, env = "MESH_CONTAINER_PORTS_IPV6", default_value = "auto", value_name = "WHEN")]
    pub container_ports_ipv6: crate::installation::Switch,
    /// Where BPF objects are pinned.
    #[arg(
        long,
        env = "MESH_PIN_DIR",
        default_value = "/sys/fs/bpf/mesh",
        value_parser = absolute,
        value_name = "DIR"
    )]
    pub pin_dir: PathBuf,
    /// The parent cgroup (v2) of tasks. Defaults to `mesh` below the cgroup2 mount.
    #[arg(long, env = "MESH_CGROUP_PARENT", value_parser = absolute, value_name = "DIR")]
    pub cgroup_parent: Option<PathBuf>,
    /// A directory put first in the PATH of host programs. Defaults to meshd's own directory.
    #[arg(long, env = "MESH_PATH_DIR", value_parser = absolute, value_name = "DIR")]
    pub path_dir: Option<PathBuf>,
    /// Send and receive through the kernel's VXLAN device instead of writing VXLAN headers in BPF.
    #[arg(
        long,
        env = "MESH_VXLAN_VIA_DEVICE",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = false,
        value_parser = BoolishValueParser::new(),
        value_name = "BOOL"
    )]
    pub vxlan_via_device: bool,
    /// Copy each packet's DSCP to the tunnel's outer header, so that the underlay can give it
    /// priority. Every task can then choose its class, which is visible even if it is encrypted.
    #[arg(
        long,
        env = "MESH_COPY_DSCP",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = false,
        value_parser = BoolishValueParser::new(),
        value_name = "BOOL"
    )]
    pub copy_dscp: bool,
    /// The UDP port for encrypted networks (ESP in UDP, RFC 3948). Other nodes learn it in the key
    /// exchange.
    #[arg(
        long,
        env = "MESH_ESP_PORT",
        default_value_t = NodeRecord::ESP_PORT,
        value_parser = clap::value_parser!(u16).range(1..),
        value_name = "PORT"
    )]
    pub esp_port: u16,
    /// The TCP and UDP port for gossip and calls between nodes. All nodes of a cluster need the
    /// same, and a node keeps the one with which it joined.
    #[arg(
        long,
        env = "MESH_GOSSIP_PORT",
        default_value_t = NodeRecord::GOSSIP_PORT,
        value_parser = clap::value_parser!(u16).range(1..),
        value_name = "PORT"
    )]
    pub gossip_port: u16,
    /// The most that this node relays for one node behind NAT, in Mbit/s; 0: no limit.
    #[arg(long, env = "MESH_RELAY_RATE_LIMIT", default_value_t = 0, value_name = "MBITS")]
    pub relay_rate_limit: u32,
    /// This node's traffic is paid for by the byte. It sends far less while idle, and its failure
    /// is then noticed later.
    #[arg(
        long,
        env = "MESH_METERED",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = false,
        value_parser = BoolishValueParser::new(),
        value_name = "BOOL"
    )]
    pub metered: bool,
    /// How to encrypt overlay traffic: in mesh's packet process (user), with the kernel's IPsec
    /// (kernel), or in the packet process if it can run and otherwise in the kernel (auto). Nodes
    /// with different backends interoperate.
    #[arg(
        long,
        env = "MESH_ENCRYPTION_BACKEND",
        default_value = "auto",
        value_enum,
        value_name = "BACKEND"
    )]
    pub encryption_backend: BackendChoice,
    /// Lower latency by encrypting and decrypting single packets, as opposed to bulk traffic, in
    /// BPF. If false, all encrypted traffic goes through mesh's packet process.
    #[arg(
        long,
        env = "MESH_ENCRYPT_IN_BPF",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = true,
        value_parser = BoolishValueParser::new(),
        value_name = "BOOL"
    )]
    pub encrypt_in_bpf: bool,
    /// Connection tracking entries for established flows, up to two per flow (1M entries cost about
    /// 160 MiB); 0: 1048576 from 4 GiB of memory on, and fewer below.
    #[arg(
        long,
        env = "MESH_CONNTRACK_ENTRIES",
        default_value_t = 0,
        value_parser = conntrack_entries,
        value_name = "N"
    )]
    pub conntrack_entries: u32,
    /// Give the BPF maps the sizes for 4 GiB of memory, also on a smaller machine. It applies after
    /// a reboot.
    #[arg(
        long,
        env = "MESH_FULL_SIZE_MAPS",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = false,
        value_parser = BoolishValueParser::new(),
        value_name = "BOOL"
    )]
    pub full_size_maps: bool,
    /// The TTL of cluster names, in seconds. A longer one saves look-ups, but clients keep the
    /// address of a removed task for longer.
    #[arg(
        long,
        env = "MESH_DNS_TTL",
        default_value_t = mesh_dns::snapshot::TTL_DEFAULT,
        value_parser = clap::value_parser!(u32).range(0..=86_400),
        value_name = "SECONDS"
    )]
    pub dns_ttl: u32,
    /// The maximum number of DNS queries over UDP per task per second; 0: no limit.
    #[arg(
        long,
        env = "MESH_DNS_RATE_LIMIT",
        default_value_t = mesh_dns::snapshot::RATE_LIMIT_DEFAULT,
        value_name = "N"
    )]
    pub dns_rate_limit: u32,
    /// Domains that a network's name must not hide. Their names are forwarded unless the cluster
    /// has them.
    #[arg(
        long,
        env = "MESH_DNS_FORWARD_DOMAINS",
        default_value = "",
        hide_default_value = true,
        value_parser = host_names,
        value_name = "DOMAIN,..."
    )]
    pub dns_forward_domains: List,
    /// The DNS zone in which this node answers outside clients for the services with the label
    /// `mesh.dns-name`: apps.example.com.
    #[arg(long, env = "MESH_DNS_ZONE", value_parser = zone::host_name, value_name = "NAME")]
    pub dns_zone: Option<String>,
    /// The addresses at which this node serves that zone. The default port is 53.
    #[arg(long, env = "MESH_DNS_ZONE_ADDR", value_parser = dns_sockets, value_name = "IP[:PORT],...")]
    pub dns_zone_addr: Option<Sockets>,
    /// The names of that zone's NS records. The default is `ns` in the zone, which has the
    /// addresses of all nodes that serve it.
    #[arg(
        long,
        env = "MESH_DNS_ZONE_SERVERS",
        default_value = "",
        hide_default_value = true,
        value_parser = host_names,
        value_name = "NAME,..."
    )]
    pub dns_zone_servers: List,
    /// Mirrors that are tried before docker.io, in this order.
    #[arg(
        long,
        env = "MESH_REGISTRY_MIRRORS",
        default_value = "",
        hide_default_value = true,
        value_parser = list,
        value_name = "URL,..."
    )]
    pub registry_mirrors: List,
    /// Registries that need no certificate and may use plain HTTP: a name, or a network
    /// (10.0.0.0/8) for registries named by address. Loopback addresses and localhost are always
    /// treated as insecure registries.
    #[arg(
        long,
        env = "MESH_INSECURE_REGISTRIES",
        default_value = "",
        hide_default_value = true,
        value_parser = list,
        value_name = "HOST[:PORT],..."
    )]
    pub insecure_registries: List,
    /// The directory of registry certificates, as in Docker: HOST:PORT/ca.crt for a private CA,
    /// client.cert and client.key for a client certificate.
    #[arg(
        long,
        env = "MESH_REGISTRY_CERTS_DIR",
        default_value = "/etc/docker/certs.d",
        value_name = "DIR"
    )]
    pub registry_certs_dir: PathBuf,
    /// The proxy for registries over plain HTTP: http[s]://[USER:PASSWORD@]HOST[:PORT]. Defaults to
    /// the variable HTTP_PROXY or http_proxy.
    #[arg(long, env = "MESH_HTTP_PROXY", hide_env_values = true, value_name = "URL")]
    pub http_proxy: Option<ProxyUrl>,
    /// The proxy for registries over HTTPS. Defaults to the variable HTTPS_PROXY or
    /// https_proxy.
    #[arg(long, env = "MESH_HTTPS_PROXY", hide_env_values = true, value_name = "URL")]
    pub https_proxy: Option<ProxyUrl>,
    /// Registries that are reached without a proxy: domains, addresses or networks. Defaults to the
    /// variable NO_PROXY or no_proxy.
    #[arg(long, env = "MESH_NO_PROXY", value_name = "HOST,...")]
    pub no_proxy: Option<String>,
    /// Whether the node runs BuildKit for buildx, so that `docker build` leaves its image. If not,
    /// buildx starts a builder that needs `--load`.
    #[arg(long, env = "MESH_BUILDKIT", default_value = "on", value_name = "WHEN")]
    pub buildkit: BuildKit,
    /// On managers: the directory of the programs that `secret create --driver` names.
    #[arg(
        long,
        env = "MESH_SECRET_DRIVERS_DIR",
        default_value = "/etc/mesh/secret-drivers",
        value_parser = absolute,
        value_name = "DIR"
    )]
    pub secret_drivers_dir: PathBuf,
    /// The directory of the programs that this node calls before and after each attach and detach.
    #[arg(
        long,
        env = "MESH_HOOKS_DIR",
        default_value = "/etc/mesh/hooks",
        value_parser = absolute,
        value_name = "DIR"
    )]
    pub hooks_dir: PathBuf,
    /// The timeout of each hook call, in seconds. A slower hook is killed, and the call fails.
    #[arg(
        long,
        env = "MESH_HOOK_TIMEOUT",
        default_value_t = 10,
        value_parser = clap::value_parser!(u32).range(1..=600),
        value_name = "SECONDS"
    )]
    pub hook_timeout: u32,
    /// The default log driver: json-file, local, none, journald, syslog, gelf or fluentd.
    #[arg(long, env = "MESH_LOG_DRIVER", default_value = "json-file", value_name = "DRIVER")]
    pub log_driver: String,
    /// Options of that driver, as in `service create --log-opt`: max-size=10m,max-file=3.
    #[arg(
        long,
        env = "MESH_LOG_OPTS",
        default_value = "",
        hide_default_value = true,
        value_parser = log_options,
        value_name = "KEY=VALUE,..."
    )]
    pub log_opts: Labels,
    /// Default limits of each process in a container, as in `service create --ulimit`:
    /// nofile=1024:4096,core=0.
    #[arg(
        long,
        env = "MESH_DEFAULT_ULIMITS",
        default_value = "",
        hide_default_value = true,
        value_parser = ulimits,
        value_name = "NAME=SOFT[:HARD],..."
    )]
    pub default_ulimits: BTreeMap<String, Ulimit>,
    /// An unused image is removed after this many days; 0: no age limit. Images that you pulled,
    /// loaded or tagged yourself always stay.
    #[arg(
        long,
        env = "MESH_IMAGE_UNUSED_DAYS",
        default_value_t = 7,
        value_parser = clap::value_parser!(u32).range(0..=3650),
        value_name = "DAYS"
    )]
    pub image_unused_days: u32,
    /// The percentage of the image store's disk to keep free. When less is free, compressed layers
    /// are removed first, then unused images. With 0, space is freed only when a pull finds the
    /// disk full.
    #[arg(
        long,
        env = "MESH_IMAGE_FREE_PERCENT",
        default_value_t = 10,
        value_parser = clap::value_parser!(u32).range(0..=100),
        value_name = "PERCENT"
    )]
    pub image_free_percent: u32,
    /// On a manager, also serve the API to users at this address, with mutual TLS: 0.0.0.0:2376.
    #[arg(long, env = "MESH_API_ADDR", value_parser = fixed_port, value_name = "IP:PORT")]
    pub api_addr: Option<SocketAddr>,
    /// On a manager with `api_addr`, serve `meshctl user login` at this address: 0.0.0.0:2374.
    #[arg(long, env = "MESH_LOGIN_ADDR", value_parser = fixed_port, value_name = "IP:PORT")]
    pub login_addr: Option<SocketAddr>,
    /// Additional DNS names and addresses for the certificate of the remote API (`api_addr`). New
    /// user bundles connect to the first one.
    #[arg(
        long,
        env = "MESH_API_NAMES",
        default_value = "",
        hide_default_value = true,
        value_parser = hosts,
        value_name = "HOST,..."
    )]
    pub api_names: List,
    /// Also serve Prometheus metrics at this address (`/metrics`), without authentication. The
    /// API's socket always has them.
    #[arg(long, env = "MESH_METRICS_ADDR", value_name = "IP:PORT")]
    pub metrics_addr: Option<SocketAddr>,
    /// How many pairs of services get metrics of their connections, at most 4000; 0: none.
    #[arg(
        long,
        env = "MESH_FLOW_METRICS_PAIRS",
        default_value_t = 0,
        value_parser = clap::value_parser!(u32).range(0..=4000),
        value_name = "N"
    )]
    pub flow_metrics_pairs: u32,
    /// For tests of slow nodes: every change reaches the kernel this many milliseconds late.
    #[arg(long, hide = true, default_value_t = 0, value_name = "MS")]
    pub fault_apply_late: u64,
    /// For tests: watch data paths as a large cluster without a ring does, with this many
    /// watchers for each.
    #[arg(long, hide = true, default_value_t = 0, value_name = "N")]
    pub fault_watchers: usize,
    /// For tests of wrong clocks: this node's clock runs this many seconds ahead.
    #[arg(long, hide = true, default_value_t = 0, value_name = "SECONDS")]
    pub fault_clock_ahead: u32,
    /// For tests of clear networks: a cluster created here gets an unencrypted ingress network.
    #[arg(
        long,
        hide = true,
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = false,
        value_parser = BoolishValueParser::new(),
        value_name = "BOOL"
    )]
    pub clear_ingress: bool,
    /// Log filter: error, warn, info, debug, trace, or per module (`meshd=debug`).
    #[arg(
        long,
        env = "MESH_LOG",
        default_value = "info,openraft=warn",
        value_parser = log_filter,
        value_name = "FILTER"
    )]
    pub log: String,
    /// The log's format: text, or one JSON object per line.
    #[arg(
        long,
        env = "MESH_LOG_FORMAT",
        default_value = "text",
        value_enum,
        value_name = "FORMAT"
    )]
    pub log_format: LogFormat,
    /// Also write each record of the audit trail to the log.
    #[arg(
        long,
        env = "MESH_AUDIT_TO_LOG",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = false,
        value_parser = BoolishValueParser::new(),
        value_name = "BOOL"
    )]
    pub audit_to_log: bool,
}
