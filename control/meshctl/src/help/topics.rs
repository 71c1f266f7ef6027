//! The groups, sections and examples of `--help`.

/// Headings, each with the names that stand under it.
type Sections = &'static [(&'static str, &'static str)];
/// Purposes, each with the words that follow `meshctl`.
type Examples = &'static [(&'static str, &'static str)];

pub(super) struct Topic {
    pub(super) command: &'static [&'static str],
    /// A flag stands in the first section that has its stem, or else under "Options".
    pub(super) sections: Sections,
    pub(super) examples: Examples,
}

pub(super) const FIRST_STEPS: Examples = &[
    ("Make this machine a cluster", "swarm init"),
    ("Run a Compose file on it", "stack deploy -c compose.yaml shop"),
    ("See what runs, and what is wrong", "status"),
];

pub(super) const GROUPS: Sections = &[
    ("Run applications", "stack service task wait"),
    ("What they use", "network volume secret config image login logout"),
    ("Watch and diagnose", "status doctor dashboard trace flows events forward capture"),
    ("The cluster", "swarm node import"),
    ("Access", "user policy audit"),
    ("This machine", "info version system firewall cni"),
    ("Tools", "lab whoami completion man"),
];

const SERVICE_SECTIONS: Sections = &[
    ("Program", "image args entrypoint env workdir hostname init tty runtime log"),
    ("Replicas and placement", "mode replicas autoscale max-concurrent constraint placement-pref"),
    ("Networks and ports", "network publish address endpoint-mode dns host"),
    ("Files", "mount secret config"),
    ("Health and restarts", "health no-healthcheck restart drain-timeout stop"),
    ("Updates and rollbacks", "force canary update rollback"),
    ("Load balancing", "lb"),
    ("Network policy", "allow policy"),
    ("Resources", "limit reserve memory generic-resource ulimit oom-score-adj"),
    ("Privileges", "user group read-only cap security-opt privileged device sysctl"),
    ("Labels", "label container-label"),
];

const CLUSTER_SECTIONS: Sections = &[
    ("This node", "advertise-addr data-path-addr listen-addr availability"),
    ("Networks", "default-addr-pool address-pool gateway-range publish-ipv6 data-path-port"),
    ("Encryption", "autolock cert-expiry external-ca key-rotation data-path-cipher"),
    ("Tasks", "task-history-limit reschedule-after"),
    ("Managers", "force-new-cluster hold-level snapshot max-snapshots dispatcher-heartbeat"),
];

pub(super) const TOPICS: &[Topic] = &[
    Topic {
        command: &["service", "create"],
        sections: SERVICE_SECTIONS,
        examples: &[
            (
                "Three web servers behind port 8080 of every node",
                "service create --name web --replicas 3 --publish 8080:80 nginx",
            ),
            (
                "A database that stays with its volume",
                "service create --name db --network back --mount source=rows,target=/data redis",
            ),
        ],
    },
    Topic {
        command: &["service", "update"],
        sections: SERVICE_SECTIONS,
        examples: &[
            (
                "Roll out an image, and go back if it fails",
                "service update --image nginx:1.29 --update-failure-action rollback web",
            ),
            (
                "Try it on a tenth of the connections first",
                "service update --image nginx:1.29 --canary 10% web",
            ),
            ("Set a variable and a limit", "service update --env-add A=1 --limit-memory 512M web"),
        ],
    },
    Topic {
        command: &["stack", "deploy"],
        sections: &[],
        examples: &[
            ("Deploy, and wait until all services run", "stack deploy -c compose.yaml shop"),
            (
                "Override settings, and replace the secrets that have changed",
                "stack deploy -c compose.yaml -c production.yaml --rotate shop",
            ),
        ],
    },
    Topic {
        command: &["swarm", "init"],
        sections: CLUSTER_SECTIONS,
        examples: &[
            ("On a machine with several addresses", "swarm init --advertise-addr 192.0.2.1"),
            (
                "Keep overlays out of your LAN's range",
                "swarm init --default-addr-pool 10.64.0.0/12",
            ),
        ],
    },
    Topic {
        command: &["swarm", "update"],
        sections: CLUSTER_SECTIONS,
        examples: &[(
            "Keep ten ended tasks of each replica",
            "swarm update --task-history-limit 10",
        )],
    },
    Topic {
        command: &["import", "swarm"],
        sections: &[
            ("Cutting over", "cut-over leave-anonymous-volumes"),
            ("Going back", "undo copy-back discard mix-slots"),
        ],
        examples: &[
            ("Read the plan", "import swarm --dry-run"),
            ("Move the stack shop with its data", "import swarm --cut-over shop"),
            ("Take it back, with what was written since", "import swarm --undo shop --copy-back"),
        ],
    },
];
