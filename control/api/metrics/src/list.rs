//! The name, kind, labels and help text of every metric. Metrics that Docker also has use Docker's
//! names and labels. Those without a counterpart in mesh are omitted rather than faked (swarmkit's
//! `store_read_tx`, `store_lookup`, `store_batch` and `store_memory_store_lock`).

use super::{Kind, Metric};

macro_rules! metrics {
    ($($name:ident = $kind:ident $text:literal [$($label:literal),*] $help:literal;)*) => {
        $(
            #[doc = $help]
            pub static $name: Metric = Metric::new($text, Kind::$kind, &[$($label),*], $help);
        )*
        /// All metrics, in output order.
        pub static ALL: &[&Metric] = &[$(&$name),*];
    };
}

metrics! {
    BUILD = Gauge "mesh_build_info" ["version"] "Always 1; the label has the version of meshd";

    WARNINGS = Gauge "mesh_node_warnings" ["kind"]
        "Warnings that this node found itself, by kind; `meshctl status` has the texts";
    CLUSTER_WARNINGS = Gauge "mesh_cluster_warnings" ["kind"]
        "On managers: the warnings of all nodes and services, by kind";

    OVERLAY_PACKETS = Counter "mesh_overlay_packets_total" ["path"]
        "Packets that the BPF programs forwarded, by path";
    OVERLAY_DROPS = Counter "mesh_overlay_drops_total" ["reason"]
        "Dropped packets, by reason: `esp_*` in encryption, the others in forwarding";
    OVERLAY_EVENTS = Counter "mesh_overlay_events_total" ["event"]
        "Other counters of the BPF programs: local answers, ICMP errors, fragments, packets to and \
         from the sealed link";
    OVERLAY_REVISION = Gauge "mesh_overlay_revision" ["of"]
        "The revision of the records that this node received (`told`) and applied (`kernel`)";
    OVERLAY_RECORDS = Gauge "mesh_overlay_records" ["kind"]
        "Records on this node: nodes, networks, services, endpoints";

    ENCRYPTION_PACKETS = Counter "mesh_encrypted_packets_total" ["peer", "direction"]
        "Packets of encrypted networks, `out` to another node and `in` from it; `peer` is the \
         number of that node";
    ENCRYPTION_BYTES = Counter "mesh_encrypted_bytes_total" ["peer", "direction"]
        "Bytes of these packets, as tasks sent them";
    ENCRYPTION_DROPS = Counter "mesh_encrypted_drops_total" ["peer", "reason"]
        "Encrypted packets that came twice or too late (`replay`), or failed authentication \
         (`auth`)";
    ENCRYPTION_UP = Gauge "mesh_encrypted_up" ["peer"]
        "1 while encrypted packets pass to that node and back, 0 without keys or answers";
    ENCRYPTION_EPOCH = Gauge "mesh_encrypted_keys_epoch" ["peer"]
        "The generation of the keys that packets to that node are sent with";
    ENCRYPTION_KEYS_AGE = Gauge "mesh_encrypted_keys_age_seconds" ["peer"] "Age of these keys";
    ENCRYPTION_MTU = Gauge "mesh_encrypted_mtu_bytes" ["peer"]
        "The largest packet of a task that was seen to pass to that node";
    ENCRYPTION_ROUND_TRIP = Gauge "mesh_encrypted_round_trip_seconds" ["peer"]
        "Round-trip time of the last probe to that node";
    BPF_PATH = Gauge "mesh_encrypted_bpf_path" ["peer", "state"]
        "Always 1; `state` is `on` while single packets to that node take the BPF path, or else \
         says why they do not";
    BPF_PACKETS = Counter "mesh_encrypted_bpf_packets_total" ["peer", "direction"]
        "Those of `mesh_encrypted_packets_total` that the BPF programs encrypted or decrypted";
    RELAY = Gauge "mesh_encrypted_relay" ["peer"]
        "For a peer that needs a relay: the number of the relay, or 0 if none reaches it";
    RELAY_PACKETS = Counter "mesh_relay_packets_total" ["peer"]
        "Packets of that node which this node forwarded as a relay";
    RELAY_BYTES = Counter "mesh_relay_bytes_total" ["peer"]
        "Bytes of these packets, without their envelopes";

    LB_FLOWS_NEW = Counter "mesh_lb_flows_new_total" []
        "New flows that were given a backend here";
    LB_REBALANCED = Counter "mesh_lb_rebalanced_packets_total" []
        "Packets of published ports whose backend is gone from here, given to another one";
    LB_TABLE_FULL = Counter "mesh_lb_flow_table_full_total" []
        "Packets of flows that found no room among the established ones";
    LB_FLOWS = Gauge "mesh_lb_flows" []
        "Entries of established flows at the last full scan of the flow table; a flow has one or \
         two";
    LB_FLOWS_MAX = Gauge "mesh_lb_flows_max" [] "Entries that the flow table has room for";

    FLOW_CONNECTIONS = Counter "mesh_flow_connections_total" ["source", "destination"]
        "With `flow_metrics_pairs`: connections that this node counted, by pair of services";
    FLOW_REFUSED = Counter "mesh_flow_refused_total" ["source", "destination"]
        "Those of these connections that were refused";
    FLOW_DENIED = Counter "mesh_flow_denied_total" ["source", "destination", "direction"]
        "Connections that the rules of the client (`outbound`) or the server (`inbound`) denied";
    FLOW_AUDITED = Counter "mesh_flow_audited_total" ["source", "destination", "direction"]
        "Connections that such rules forbid in audit mode; both ends may count the same connection";

    DNS_UP = Gauge "mesh_dns_up" [] "1 while the resolver process is connected to the daemon";
    DNS_LOST = Counter "mesh_dns_lost_total" []
        "How often the daemon lost the resolver process, which is then started again";
    DNS_QUERIES = Counter "mesh_dns_queries_total" []
        "DNS queries of this node's tasks, since the resolver process started";
    DNS_ANSWERS = Counter "mesh_dns_answers_total" ["source"]
        "DNS queries answered on the fast path (`fast`), from the cache (`cache`) or by upstream \
         servers (`forwarded`); the slow path is not counted";
    DNS_DROPS = Counter "mesh_dns_drops_total" ["reason"] "Dropped DNS queries, by reason";

    ESP_LOST = Counter "mesh_esp_process_lost_total" []
        "How often the packet process of encrypted networks died, and was started again";

    GOSSIP_MEMBERS = Gauge "mesh_gossip_members" [] "Other nodes that answer gossip";
    GOSSIP_DATAGRAMS = Counter "mesh_gossip_datagrams_total" ["direction"]
        "Gossip datagrams: received (`in`), sent (`out`), or received and unreadable (`rejected`)";
    GOSSIP_EVENTS = Counter "mesh_gossip_events_total" ["event"]
        "Changes of the membership as this node saw them";
    GOSSIP_SYNCS = Counter "mesh_gossip_syncs_total" ["result"]
        "Anti-entropy calls: this node's that were answered (`called`) or not (`failed`), and \
         those of other nodes (`answered`)";

    PROBES = Counter "mesh_probe_datagrams_total" ["direction"]
        "Probes sent to other nodes' data paths (`out`), and their answers (`in`)";
    PROBE_PEERS = Gauge "mesh_probe_peers" ["state"]
        "Nodes whose data path answered lately (`reached`), does not (`silent`), or gets no new \
         flows from here (`withdrawn`)";

    RECONCILER_ROUNDS = Counter "mesh_reconciler_rounds_total" ["loop", "result"]
        "Rounds of the reconciliation loops";
    RECONCILER_SECONDS = Histogram "mesh_reconciler_round_seconds" ["loop"]
        "How long these rounds took";
    RECONCILER_HEALED = Counter "mesh_reconciler_healed_total" []
        "Kernel objects that someone else had changed, and that were put back";

    RAFT_TERM = Gauge "mesh_raft_term" [] "The current raft term";
    RAFT_LEADER = Gauge "mesh_raft_leader" [] "1 while this node leads and a majority answers it";
    RAFT_QUORUM = Gauge "mesh_raft_quorum" [] "1 while a leader with a majority is known";
    RAFT_LEADER_NUMBER = Gauge "mesh_raft_leader_number" []
        "The raft number of the leader; 0 while there is none";
    RAFT_LEADER_CHANGES = Counter "mesh_raft_leader_changes_total" []
        "How often this node saw another leader, or none";
    RAFT_MEMBERS = Gauge "mesh_raft_members" ["kind"] "Voters, and learners that only follow";
    RAFT_INDEX = Gauge "mesh_raft_index" ["of"]
        "Log indexes: the last entry, the last one applied, that of the snapshot";
    RAFT_LAG = Gauge "mesh_raft_lag_entries" ["number"]
        "On the leader: by how many entries each other manager is behind";
    RAFT_STORE_BYTES = Gauge "mesh_raft_store_bytes" [] "The store's size on the disk";
    LEADER_COMMANDS = Counter "mesh_leader_commands_total" ["result"]
        "Commands that the leader's loops proposed: `done` or `failed`";

    TASKS = Gauge "mesh_tasks" ["state"] "Tasks that are assigned to this node, by state";
    TASK_EXITS = Counter "mesh_task_exits_total" ["result"]
        "Tasks of this node whose process ended, by final state: `complete`, `failed` or \
         `shutdown`";
    TASK_STEPS = Counter "mesh_task_steps_total" ["step", "result"]
        "Steps that the agent ran on tasks, by result";

    API_REQUESTS = Counter "mesh_api_requests_total" ["method", "route", "code"]
        "Requests to the API that were answered";
    API_SECONDS = Histogram "mesh_api_request_seconds" ["method"]
        "How long the answers took, to their first byte";

    REFUSED = Counter "mesh_refused_total" ["what"]
        "Requests of other machines that this node refused: `connections`, `handshakes`, `calls`, \
         `join_tokens`, `join_tries`";
    CERTIFICATE_EXPIRY = Gauge "mesh_certificate_expiry_timestamp_seconds" []
        "When this node's certificate expires, since the Unix epoch";

    ENGINE_INFO = Gauge "engine_daemon_engine_info"
        ["architecture", "commit", "daemon_id", "graphdriver", "kernel", "os", "os_type",
         "os_version", "version"]
        "Always 1; the labels describe this machine";
    ENGINE_CPUS = Gauge "engine_daemon_engine_cpus_cpus" [] "CPUs of this machine";
    ENGINE_MEMORY = Gauge "engine_daemon_engine_memory_bytes" [] "Memory of this machine";
    ENGINE_CONTAINERS = Gauge "engine_daemon_container_states_containers" ["state"]
        "Tasks of this node, in the states of containers";

    SWARM_NODE_INFO = Gauge "swarm_node_info" ["swarm_id", "node_id"]
        "Always 1; the labels have the ids of this node and its cluster";
    SWARM_NODE_MANAGER = Gauge "swarm_node_manager" [] "1 on managers";
    SWARM_LEADER = Gauge "swarm_manager_leader" [] "1 on the leader";
    SWARM_NODES = Gauge "swarm_manager_nodes" ["state"] "Nodes of the cluster, by state";
    SWARM_TASKS = Gauge "swarm_manager_tasks_total" ["state"] "Tasks of the cluster, by state";
    SWARM_SERVICES = Gauge "swarm_manager_services_total" [] "Services of the cluster";
    SWARM_NETWORKS = Gauge "swarm_manager_networks_total" [] "Networks of the cluster";
    SWARM_SCHEDULING = Histogram "swarm_dispatcher_scheduling_delay_seconds" []
        "Time from a task's creation until its node reported to this manager that it runs";
    SWARM_TRANSACTION = Histogram "swarm_raft_transaction_latency_seconds" []
        "On the leader: how long writes took until a majority had them";
    SWARM_SNAPSHOT = Histogram "swarm_raft_snapshot_latency_seconds" []
        "How long snapshots of the store took";
    SWARM_WRITE = Histogram "swarm_store_write_tx_latency_seconds" []
        "How long changes of the store in memory took";

    PROCESS_CPU = Counter "process_cpu_seconds_total" [] "CPU time of the daemon";
    PROCESS_RESIDENT = Gauge "process_resident_memory_bytes" [] "Resident memory of the daemon";
    PROCESS_VIRTUAL = Gauge "process_virtual_memory_bytes" [] "Address space of the daemon";
    PROCESS_THREADS = Gauge "process_threads" [] "Threads of the daemon";
    PROCESS_FDS = Gauge "process_open_fds" [] "Open files of the daemon";
    PROCESS_FDS_MAX = Gauge "process_max_fds" [] "The daemon's limit of open files";
    PROCESS_START = Gauge "process_start_time_seconds" []
        "When the daemon started, since the Unix epoch";
}
