//! A stub for the crate `rust-criu`, which libcontainer uses to checkpoint containers. mesh makes
//! no checkpoints, and the real crate adds nine dependencies, including a protobuf compiler that
//! runs in each build. So [`Criu`] is uninhabited, and its constructor always fails.

use std::os::fd::RawFd;

/// How cgroups would be restored.
#[derive(Debug, Clone)]
pub enum CgMode {}

/// A CRIU client. No value of this type can exist.
#[derive(Debug)]
pub enum Criu {}

/// Returns a namespace's key in a checkpoint.
#[must_use]
pub fn criu_ns_to_key(name: &str) -> String {
    name.to_owned()
}

macro_rules! never {
    ($($name:ident($($argument:ty),*);)*) => {
        impl Criu {
            $(
                #[doc = "Cannot be called."]
                pub fn $name(&mut self, $(_: $argument),*) {
                    match *self {}
                }
            )*
        }
    };
}

never! {
    add_external(String);
    cgroups_mode(CgMode);
    set_empty_net_ns(bool);
    set_ext_unix_sk(bool);
    set_external_mount(String, String);
    set_file_locks(bool);
    set_images_dir_fd(RawFd);
    set_leave_running(bool);
    set_link_remap(bool);
    set_log_file(String);
    set_log_level(i32);
    set_manage_cgroups(bool);
    set_orphan_pts_master(bool);
    set_page_server(String, i32);
    set_pid(i32);
    set_root(String);
    set_shell_job(bool);
    set_tcp_established(bool);
    set_tcp_skip_in_flight(bool);
    set_work_dir_fd(RawFd);
}

impl Criu {
    /// Fails, because checkpoints are not supported.
    ///
    /// # Errors
    /// Always.
    pub fn new() -> Result<Self, &'static str> {
        Err("checkpoints are not supported")
    }

    /// Cannot be called, because no value of this stub type can exist.
    ///
    /// # Errors
    /// None.
    pub fn get_criu_version(&mut self) -> Result<u32, &'static str> {
        match *self {}
    }

    /// Cannot be called, because no value of this stub type can exist.
    ///
    /// # Errors
    /// None.
    pub fn dump(&mut self) -> Result<(), &'static str> {
        match *self {}
    }
}
