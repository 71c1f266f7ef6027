//! Tests outbound network policy rules that allow a DNS name. However the name is resolved, the
//! resolver must write its addresses to the policy map.
//!
//! The resolver, the querying task and the upstream server share one namespace. Needs root, `ip`
//! and `dig`.

#![allow(clippy::unwrap_used, reason = "a failed step should fail the test")]

use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use mesh_dns::{
    control::{Request, write_frame},
    learn::{Resolved, ResolvedMap},
    server::{RunConfig, serve_with},
    snapshot::{Snapshot, TaskView},
};
use mesh_net_types::{TaskId, policy::NamePattern, traffic::Identity};

use crate::netns::{Control, dig, enter, ip, snapshot, start_upstream, task};

const NETNS: &str = "dns-name-rules";
const WEB: Identity = Identity::from_bits(u64::MAX);
/// The upstream server's answer for every name.
const ADDRESS: &str = "203.0.113.9";

/// A stand-in for the BPF map `POLICY_RESOLVED`. It holds a single entry, for [`WEB`] and
/// [`ADDRESS`].
#[derive(Clone, Default)]
struct OneEntry {
    names: Arc<Mutex<Resolved>>,
    is_missing: Arc<AtomicBool>,
}

impl OneEntry {
    /// Clears the fake map's only entry, and returns whether the entry listed this DNS name
    /// pattern.
    fn take(&self, pattern: &str) -> bool {
        let id = pattern.parse::<NamePattern>().unwrap().id();
        std::mem::take(&mut *self.names.lock().unwrap()).iter().any(|name| name.id == id)
    }
}

impl ResolvedMap for OneEntry {
    fn follow(&mut self, _: &Path) -> io::Result<bool> {
        let is_missing = self.is_missing.load(Ordering::SeqCst);
        if is_missing { Err(io::ErrorKind::NotFound.into()) } else { Ok(false) }
    }

    fn get(&self, _: Identity, _: IpAddr) -> io::Result<Resolved> {
        Ok(*self.names.lock().unwrap())
    }

    fn put(&self, workload: Identity, address: IpAddr, names: &Resolved) -> io::Result<()> {
        assert_eq!((workload, address), (WEB, ADDRESS.parse().unwrap()));
        *self.names.lock().unwrap() = *names;
        Ok(())
    }

    fn now_secs(&self) -> u32 {
        0
    }
}

struct Cleanup(PathBuf);

impl Drop for Cleanup {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "del", NETNS]).output();
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn with_rule(revision: u8, pattern: &str) -> Snapshot {
    let view = TaskView { workload: WEB, search: vec!["a.test".to_owned()], ..task(100, NETNS) };
    let mut snapshot = snapshot(revision, vec![view]);
    snapshot.upstreams = vec!["192.0.2.2:53".parse().unwrap()];
    snapshot.name_rules.patterns.insert(WEB, vec![pattern.parse().unwrap()]);
    snapshot
}

#[tokio::test]
async fn every_kind_of_answer_reaches_the_map() {
    let dir = std::env::temp_dir().join(format!("{NETNS}-{}", std::process::id()));
    drop(Cleanup(dir.clone()));
    let _cleanup = Cleanup(dir.clone());
    fs::create_dir_all(&dir).unwrap();
    ip(&format!("netns add {NETNS}"));
    ip(&format!("-n {NETNS} link set lo up"));
    ip(&format!("-n {NETNS} addr add 192.0.2.2/32 dev lo"));
    start_upstream(NETNS);

    // Start the resolver as if it had crashed: it gets its rules from the saved state file, without
    // meshd.
    let (socket, map) = (dir.join("control.sock"), OneEntry::default());
    let config = RunConfig { control_socket: socket.clone(), state_file: dir.join("last.json") };
    fs::write(&config.state_file, serde_json::to_vec(&with_rule(1, "*.a.test")).unwrap()).unwrap();
    let boxed_map = Box::new(map.clone());
    let resolver = thread::spawn(move || {
        enter(NETNS);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(serve_with(&config, Some(boxed_map))).unwrap();
    });
    let mut control = Control::connect(&socket).await;
    let id = TaskId::from_bits(100);
    control.wait("the task", |s| s.learns_names && s.tasks.get(&id) == Some(&None)).await;
    drop(control);

    let resolve = |args: &str| {
        let printed = dig(NETNS, &format!("{args} +short +noedns"));
        assert!(printed.ends_with(ADDRESS), "{args}: {printed}");
    };
    for args in ["api.a.test", "api.a.test", "api.a.test +tcp", "db01"] {
        resolve(args);
        assert!(map.take("*.a.test"), "{args}");
    }
    resolve("b.test");
    assert!(!map.take("*.a.test"));

    // Add a rule for a name that was resolved earlier. Its address must be in the policy map by the
    // time the resolver reports the new revision, because the data plane then starts to enforce the
    // rule.
    let mut control = Control::connect(&socket).await;
    control.push(with_rule(2, "b.test")).await;
    control.wait("the new rule", |s| s.revision.get() == 2 && s.counts.cached == 1).await;
    assert!(map.take("b.test"));

    let mut own_servers = with_rule(3, "c.test");
    own_servers.tasks[0].servers = vec![own_servers.upstreams.remove(0).ip()];
    control.push(own_servers).await;
    control.wait("the task's own server", |s| s.revision.get() == 3).await;
    resolve("c.test");
    assert!(map.take("c.test"));

    map.is_missing.store(true, Ordering::SeqCst);
    resolve("c.test");
    control.wait("the failure", |s| s.learning_failure.is_some()).await;
    map.is_missing.store(false, Ordering::SeqCst);
    control.wait("the recovery", |s| s.learning_failure.is_none()).await;
    assert!(map.take("c.test"));

    write_frame(&mut control.0, &Request::Shutdown).await.unwrap();
    resolver.join().unwrap();
}
