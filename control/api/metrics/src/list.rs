//! The name, kind, labels and help text of every metric. Metrics that Docker also has use Docker's
//! names and labels. Docker's metrics that have no counterpart in mesh are omitted rather than
//! faked (swarmkit's `store_read_tx`, `store_lookup`, `store_batch` and `store_memory_store_lock`).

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
    BUILD = Gauge "mesh_build_info" ["version"] "Always 1; the label holds the meshd version";

    WARNINGS = Gauge "mesh_node_warnings" ["kind"]
        "Warnings detected by this node, by kind; `meshctl status` shows the messages";
    CLUSTER_WARNINGS = Gauge "mesh_cluster_warnings" ["kind"]
        "On managers: the warnings of all nodes and services, by kind";

    OVERLAY_PACKETS = Counter "mesh_overlay_packets_total" ["path"]
        "Packets that the BPF programs forwarded, by path";
    OVERLAY_DROPS = Counter "mesh_overlay_drops_total" ["reason"]
        "Dropped packets, by reason: `esp_*` in encryption, the others in forwarding";
    OVERLAY_EVENTS = Counter "mesh_overlay_events_total" ["event"]
        "Other counters of the BPF programs: local answers, ICMP errors, fragments, packets to and \
         from the encrypted link";
    OVERLAY_REVISION = Gauge "mesh_overlay_revision" ["of"]
        "The revision of the records that this node received (`told`) and applied (`kernel`)";
    OVERLAY_RECORDS = Gauge "mesh_overlay_records" ["kind"]
        "Records on this node: nodes, networks, services, endpoints";

    ENCRYPTION_PACKETS = Counter "mesh_encrypted_packets_total" ["peer", "direction"]
        "Packets of encrypted networks, `out` to another node and `in` from it; `peer` is the \
         number of that node";
    ENCRYPTION_BYTES = Counter "mesh_encrypted_bytes_total" ["peer", "direction"]
        "Bytes exchanged with the peer on encrypted networks, counted before encryption";
    ENCRYPTION_DROPS = Counter "mesh_encrypted_drops_total" ["peer", "reason"]
        "Encrypted packets dropped because they were duplicated or too old (`replay`), or failed \
         authentication (`auth`)";
    ENCRYPTION_UP = Gauge "mesh_encrypted_up" ["peer"]
        "1 while encrypted packets reach the peer and return, 0 if keys or replies are missing";
    ENCRYPTION_EPOCH = Gauge "mesh_encrypted_keys_epoch" ["peer"]
        "Generation of the keys that encrypt packets to the peer";
    ENCRYPTION_KEYS_AGE = Gauge "mesh_encrypted_keys_age_seconds" ["peer"]
        "Age of the keys that encrypt packets to the peer";
    ENCRYPTION_MTU = Gauge "mesh_encrypted_mtu_bytes" ["peer"]
        "Size of the largest task packet known to reach the peer";
    ENCRYPTION_ROUND_TRIP = Gauge "mesh_encrypted_round_trip_seconds" ["peer"]
        "Round-trip time of the last probe to the peer";
    BPF_PATH = Gauge "mesh_encrypted_bpf_path" ["peer", "state"]
        "Always 1; `state` is `on` while single packets to the peer take the BPF path, and \
         otherwise the reason why they do not";
    BPF_PACKETS = Counter "mesh_encrypted_bpf_packets_total" ["peer", "direction"]
        "The part of `mesh_encrypted_packets_total` that the BPF programs encrypted or decrypted";
    RELAY = Gauge "mesh_encrypted_relay" ["peer"]
        "For a peer that needs a relay: the number of the relay, or 0 if no relay reaches the peer";
    RELAY_PACKETS = Counter "mesh_relay_packets_total" ["peer"]
        "Packets from the peer that this node forwarded as a relay";
    RELAY_BYTES = Counter "mesh_relay_bytes_total" ["peer"]
        "Bytes from the peer that this node forwarded as a relay, excluding envelopes";

    LB_FLOWS_NEW = Counter "mesh_lb_flows_new_total" []
        "New flows that this node assigned to a backend";
    LB_REBALANCED = Counter "mesh_lb_rebalanced_packets_total" []
        "Packets to published ports that were reassigned because their backend has left this node";
    LB_TABLE_FULL = Counter "mesh_lb_flow_table_full_total" []
        "Packets whose flow did not fit in the table of established flows";
    LB_FLOWS = Gauge "mesh_lb_flows" []
        "Entries of established flows at the last full scan of the flow table; a flow has one or \
         two";
    LB_FLOWS_MAX = Gauge "mesh_lb_flows_max" [] "Capacity of the flow table, in entries";
    BACKEND_CONNECTIONS = Counter "mesh_backend_connections_total" ["backend", "network"]
        "With `mesh.lb-eject` or a canary: TCP connections that this node sent to the backend";
    BACKEND_OUTCOMES = Counter "mesh_backend_outcomes_total" ["backend", "network", "outcome"]
        "Those connections that were accepted, refused or unanswered, and accepted ones that were \
         reset";
    BACKEND_HANDSHAKES = Counter "mesh_backend_handshake_seconds_total" ["backend", "network"]
        "Time from SYN to SYN-ACK, summed over the accepted connections";
    BACKEND_REQUESTS = Counter "mesh_backend_requests_total" ["backend", "network"]
        "Connections that carried a request";
    BACKEND_ANSWERS = Counter "mesh_backend_answers_total" ["backend", "network"]
        "Connections whose first request was answered";
    BACKEND_ERRORS = Counter "mesh_backend_server_errors_total" ["backend", "network"]
        "Those first answers that had an HTTP status from 500 to 599";
    BACKEND_DELAYS = Counter "mesh_backend_answer_seconds_total" ["backend", "network"]
        "Time from the first request to its answer, summed over the answered connections";
    BACKEND_EJECTED = Gauge "mesh_backend_ejected" ["backend", "network"]
        "1 while this node has ejected the backend";

    FLOW_CONNECTIONS = Counter "mesh_flow_connections_total" ["source", "destination"]
        "With `flow_metrics_pairs`: connections that this node counted, by pair of services";
    FLOW_REFUSED = Counter "mesh_flow_refused_total" ["source", "destination"]
        "The part of `mesh_flow_connections_total` that was refused";
    FLOW_DENIED = Counter "mesh_flow_denied_total" ["source", "destination", "direction"]
        "Connections that the rules of the client (`outbound`) or the server (`inbound`) denied";
    FLOW_AUDITED = Counter "mesh_flow_audited_total" ["source", "destination", "direction"]
        "Connections that rules in audit mode would have denied; both ends may count the same \
         connection";

    DNS_UP = Gauge "mesh_dns_up" [] "1 while the resolver process is connected to the daemon";
    DNS_LOST = Counter "mesh_dns_lost_total" []
        "Times that the daemon lost the resolver process and restarted it";
    DNS_QUERIES = Counter "mesh_dns_queries_total" []
        "DNS queries from this node's tasks, since the resolver process started";
    DNS_ANSWERS = Counter "mesh_dns_answers_total" ["source"]
        "DNS queries answered on the fast path (`fast`), from the cache (`cache`) or by upstream \
         servers (`forwarded`); the slow path is not counted";
    DNS_DROPS = Counter "mesh_dns_drops_total" ["reason"] "Dropped DNS queries, by reason";

    ESP_LOST = Counter "mesh_esp_process_lost_total" []
        "Times that the packet process for encrypted networks died and was restarted";

    GOSSIP_MEMBERS = Gauge "mesh_gossip_members" [] "Other nodes that answer gossip";
    GOSSIP_DATAGRAMS = Counter "mesh_gossip_datagrams_total" ["direction"]
        "Gossip datagrams: received (`in`), sent (`out`), or received and unreadable (`rejected`)";
    GOSSIP_EVENTS = Counter "mesh_gossip_events_total" ["event"]
        "Membership changes observed by this node";
    GOSSIP_SYNCS = Counter "mesh_gossip_syncs_total" ["result"]
        "Anti-entropy calls: outgoing and successful (`called`), outgoing and unanswered \
         (`failed`), or incoming (`answered`)";

    PROBES = Counter "mesh_probe_datagrams_total" ["direction"]
        "Probes sent to other nodes' data paths (`out`), and their answers (`in`)";
    PROBE_PEERS = Gauge "mesh_probe_peers" ["state"]
        "Nodes whose data path responded recently (`reached`), does not respond (`silent`), or \
         gets no new flows from this node (`withdrawn`)";

    RECONCILER_ROUNDS = Counter "mesh_reconciler_rounds_total" ["loop", "result"]
        "Rounds of the reconciliation loops";
    RECONCILER_SECONDS = Histogram "mesh_reconciler_round_seconds" ["loop"]
        "Duration of reconciliation rounds";
    RECONCILER_HEALED = Counter "mesh_reconciler_healed_total" []
        "Kernel objects that were restored after an external change";

    RAFT_TERM = Gauge "mesh_raft_term" [] "The current raft term";
    RAFT_LEADER = Gauge "mesh_raft_leader" [] "1 while this node leads and a majority answers it";
    RAFT_QUORUM = Gauge "mesh_raft_quorum" [] "1 while a leader with a majority is known";
    RAFT_LEADER_NUMBER = Gauge "mesh_raft_leader_number" []
        "The raft number of the leader; 0 while there is none";
    RAFT_LEADER_CHANGES = Counter "mesh_raft_leader_changes_total" []
        "Leader changes observed by this node, including the loss of the leader";
    RAFT_MEMBERS = Gauge "mesh_raft_members" ["kind"]
        "Raft members: voters and non-voting learners";
    RAFT_INDEX = Gauge "mesh_raft_index" ["of"]
        "Log index of the last entry, the last applied entry and the snapshot";
    RAFT_LAG = Gauge "mesh_raft_lag_entries" ["number"]
        "On the leader: the number of entries by which each other manager lags";
    RAFT_STORE_BYTES = Gauge "mesh_raft_store_bytes" [] "Size of the store on disk";
    LEADER_COMMANDS = Counter "mesh_leader_commands_total" ["result"]
        "Commands that the leader's loops proposed: `done` or `failed`";

    TASKS = Gauge "mesh_tasks" ["state"] "Tasks that are assigned to this node, by state";
    TASK_EXITS = Counter "mesh_task_exits_total" ["result"]
        "Tasks of this node whose process ended, by final state: `complete`, `failed` or \
         `shutdown`";
    TASK_STEPS = Counter "mesh_task_steps_total" ["step", "result"]
        "Steps that the agent ran on tasks, by result";

    API_REQUESTS = Counter "mesh_api_requests_total" ["method", "route", "code"]
        "API requests that were answered";
    API_SECONDS = Histogram "mesh_api_request_seconds" ["method"]
        "Time to the first byte of API responses";

    REFUSED = Counter "mesh_refused_total" ["what"]
        "Requests from other machines that this node refused: `connections`, `handshakes`, \
         `calls`, `join_tokens`, `join_tries`";
    CERTIFICATE_EXPIRY = Gauge "mesh_certificate_expiry_timestamp_seconds" []
        "Expiry time of this node's certificate, in seconds since the Unix epoch";

    ENGINE_INFO = Gauge "engine_daemon_engine_info"
        ["architecture", "commit", "daemon_id", "graphdriver", "kernel", "os", "os_type",
         "os_version", "version"]
        "Always 1; the labels describe this machine";
    ENGINE_CPUS = Gauge "engine_daemon_engine_cpus_cpus" [] "CPUs of this machine";
    ENGINE_MEMORY = Gauge "engine_daemon_engine_memory_bytes" [] "Memory of this machine";
    ENGINE_CONTAINERS = Gauge "engine_daemon_container_states_containers" ["state"]
        "Tasks on this node, by container state";

    SWARM_NODE_INFO = Gauge "swarm_node_info" ["swarm_id", "node_id"]
        "Always 1; the labels hold the ids of this node and its cluster";
    SWARM_NODE_MANAGER = Gauge "swarm_node_manager" [] "1 on managers";
    SWARM_LEADER = Gauge "swarm_manager_leader" [] "1 on the leader";
    SWARM_NODES = Gauge "swarm_manager_nodes" ["state"] "Nodes in the cluster, by state";
    SWARM_TASKS = Gauge "swarm_manager_tasks_total" ["state"] "Tasks in the cluster, by state";
    SWARM_SERVICES = Gauge "swarm_manager_services_total" [] "Services in the cluster";
    SWARM_NETWORKS = Gauge "swarm_manager_networks_total" [] "Networks in the cluster";
    SWARM_SCHEDULING = Histogram "swarm_dispatcher_scheduling_delay_seconds" []
        "Time from a task's creation until its node reported it as running to this manager";
    SWARM_TRANSACTION = Histogram "swarm_raft_transaction_latency_seconds" []
        "On the leader: time to replicate a write to a majority";
    SWARM_SNAPSHOT = Histogram "swarm_raft_snapshot_latency_seconds" []
        "Time to take a snapshot of the store";
    SWARM_WRITE = Histogram "swarm_store_write_tx_latency_seconds" []
        "Time to apply a change to the in-memory store";

    PROCESS_CPU = Counter "process_cpu_seconds_total" [] "CPU time of the daemon";
    PROCESS_RESIDENT = Gauge "process_resident_memory_bytes" [] "Resident memory of the daemon";
    PROCESS_VIRTUAL = Gauge "process_virtual_memory_bytes" [] "Address space of the daemon";
    PROCESS_THREADS = Gauge "process_threads" [] "Threads of the daemon";
    PROCESS_FDS = Gauge "process_open_fds" [] "Open files of the daemon";
    PROCESS_FDS_MAX = Gauge "process_max_fds" [] "The daemon's limit of open files";
    PROCESS_START = Gauge "process_start_time_seconds" []
        "Start time of the daemon, in seconds since the Unix epoch";
}
