//! The settings and directories that follow from the options.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use mesh_control::model::ClusterSpec;
use mesh_image::Proxies;
use mesh_types::{
    container::LogDriver, host_access::AllowedAccess, record::NodeRecord, spec::Labels,
};

use super::Options;

impl Options {
    /// The machine's labels, including the one that tells other nodes of a metered link.
    pub(crate) fn labels(&self) -> Labels {
        let mut labels = self.engine_labels.clone().unwrap_or_default();
        if self.metered {
            labels.insert(NodeRecord::METERED_LABEL.to_owned(), "true".to_owned());
        }
        labels
    }

    /// The privileges and devices that the node grants to the tasks of services.
    pub(crate) fn allowed_access(&self) -> AllowedAccess {
        AllowedAccess { privileged: self.allow_privileged, devices: self.allow_devices.0.clone() }
    }

    /// The addresses at which this node serves the zone.
    pub(crate) fn zone_sockets(&self) -> &[SocketAddr] {
        self.dns_zone_addr.as_ref().map_or(&[], |it| &it.0)
    }

    /// Returns the proxies for registries.
    #[must_use]
    pub fn proxies(&self) -> Proxies {
        Proxies {
            http: self.http_proxy.clone().unwrap_or_default(),
            https: self.https_proxy.clone().unwrap_or_default(),
            no_proxy: self.no_proxy.clone().unwrap_or_default(),
        }
    }

    /// Returns the log driver for tasks that do not choose one.
    #[must_use]
    pub fn logging(&self) -> LogDriver {
        LogDriver { name: self.log_driver.clone(), options: self.log_opts.clone() }
    }

    /// Returns the spec for a cluster that this node creates.
    #[must_use]
    pub fn cluster(&self) -> ClusterSpec {
        ClusterSpec {
            address_pools: self.default_addr_pool.0.clone(),
            // This cannot fail, since the option's parser limits the range.
            subnet_len: u8::try_from(self.default_addr_pool_mask_length).unwrap_or(u8::MAX),
            gateway_range: self.gateway_range,
            ..ClusterSpec::default()
        }
    }

    /// Where task directories are.
    #[must_use]
    pub fn tasks_dir(&self) -> PathBuf {
        self.state_dir.join("tasks")
    }

    /// The directory with the tasks' log files, laid out like `/var/lib/docker/containers`.
    #[must_use]
    pub fn logs_dir(&self) -> PathBuf {
        self.state_dir.join("containers")
    }

    /// Where images are.
    #[must_use]
    pub fn images_dir(&self) -> PathBuf {
        self.state_dir.join("images")
    }

    /// Where volumes are.
    #[must_use]
    pub fn volumes_dir(&self) -> PathBuf {
        self.state_dir.join("volumes")
    }

    /// Where the raft log is.
    #[must_use]
    pub fn raft_dir(&self) -> PathBuf {
        self.state_dir.join("raft")
    }

    /// The cgroup that tasks live under.
    #[must_use]
    pub fn cgroup(&self) -> PathBuf {
        self.cgroup_parent.clone().unwrap_or_else(|| {
            // Hosts that use both cgroup versions mount cgroup2 at `unified`, beside the v1
            // controllers.
            let hybrid = Path::new("/sys/fs/cgroup/unified");
            let root = if hybrid.exists() { hybrid } else { Path::new("/sys/fs/cgroup") };
            root.join("mesh")
        })
    }

    /// The directory put in front of the PATH of tasks that run a host program.
    #[must_use]
    pub fn path_prefix(&self) -> Option<PathBuf> {
        self.path_dir.clone().or_else(|| {
            std::env::current_exe().ok().as_deref().and_then(Path::parent).map(Path::to_owned)
        })
    }
}
