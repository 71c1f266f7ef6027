//! Helpers with which test cases drive a cluster: they run `meshctl` and `docker`, run commands in
//! tasks and machines, call the API, and wait for conditions.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    io::Write,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    process::{Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use mesh_lab::{Family, Lab, Topology, http};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use xtask::{cargo, cost};

use crate::wire::{MARKER, Wire};

/// The timeout for operations that are normally immediate, with room for a loaded machine.
pub const SOON: Duration = Duration::from_secs(20);

/// The shortest and the longest pause between two attempts of [`eventually`].
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Commands are killed after this long, because a CLI may wait forever for a state that is never
/// reached.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// The cluster in a lab, with the helpers that test cases use to drive it.
#[derive(Debug)]
pub struct Cluster {
    /// The lab.
    pub lab: Lab,
    /// Whether its networks are unencrypted.
    clear: bool,
    /// Whether its networks have IPv6 beside IPv4.
    ipv6: bool,
    /// The packet capture of the cluster's underlay, if one is running.
    wire: Option<Wire>,
}

/// The exit status and output of a finished command.
#[derive(Debug, Clone)]
pub struct CommandResult {
    command: String,
    /// Its exit status; 128 + n when signal n ended it.
    pub status: i32,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

impl CommandResult {
    /// Returns the standard output, trimmed.
    ///
    /// # Errors
    /// Fails if the command failed.
    pub fn ok(self) -> Result<String> {
        let Self { command, status, stdout, stderr } = self;
        ensure!(status == 0, "{command}: exit {status}: {}{}", stderr.trim(), stdout.trim());
        Ok(stdout.trim().to_owned())
    }

    /// Checks that the command failed and that its standard error contains all `words`, ignoring
    /// case.
    ///
    /// # Errors
    /// Fails if the command succeeded or a word is missing.
    pub fn refused(self, words: &[&str]) -> Result<()> {
        let Self { command, status, stdout, stderr } = self;
        ensure!(status != 0, "{command}: not refused; it printed {stdout:?}");
        let lowercase = stderr.to_lowercase();
        for word in words {
            ensure!(
                lowercase.contains(&word.to_lowercase()),
                "{command}: {stderr:?} lacks {word:?}"
            );
        }
        Ok(())
    }
}

/// Runs a command to its end.
///
/// # Errors
/// Fails if the command cannot be started or times out.
pub fn run(mut command: Command, stdin: &[u8]) -> Result<CommandResult> {
    let command_line = format!("{command:?}").replace('"', "");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("start {command_line}"))?;
    if let Some(mut pipe) = child.stdin.take() {
        // Ignore a write error: a command may exit successfully without reading its input.
        let _ = pipe.write_all(stdin);
    }
    let pid = Pid::from_raw(child.id().try_into()?);
    let (ended, end) = mpsc::channel::<()>();
    let watchdog = thread::spawn(move || {
        let hangs = end.recv_timeout(COMMAND_TIMEOUT) == Err(RecvTimeoutError::Timeout);
        hangs && kill(pid, Signal::SIGKILL).is_ok()
    });
    let output =
        cost::wait_with_output(child).with_context(|| format!("wait for {command_line}"))?;
    drop(ended);
    let killed = watchdog.join().unwrap_or_default();
    ensure!(!killed, "{command_line}: did not end within {} s", COMMAND_TIMEOUT.as_secs());
    let signal = std::os::unix::process::ExitStatusExt::signal(&output.status).unwrap_or(0);
    Ok(CommandResult {
        command: command_line,
        status: output.status.code().unwrap_or(128 + signal),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

/// A task, as the API shows it.
#[derive(Debug, Clone)]
pub struct Task {
    /// Its id.
    pub id: String,
    /// Its name, such as `web.1`. In a global service the node's id replaces the slot number.
    pub name: String,
    /// Its node's name, empty while none is chosen.
    pub node: String,
    /// `running`, `failed`, …
    pub state: String,
    /// Its desired state.
    pub desired: String,
    /// Why it failed.
    pub error: String,
    /// The task's first address on each network, without the prefix length.
    pub addresses: BTreeMap<String, String>,
    /// Its IPv6 address on each network that has IPv6.
    pub addresses6: BTreeMap<String, Ipv6Addr>,
}

impl Task {
    /// Returns the task's addresses on a network: one for each of the network's address families.
    ///
    /// # Errors
    /// Fails if the task is not on that network.
    pub fn addresses_on(&self, network: &str) -> Result<Vec<IpAddr>> {
        let first = self.addresses.get(network);
        let first = first.with_context(|| format!("{} is not on {network}", self.name))?;
        let mut all = vec![first.parse()?];
        all.extend(self.addresses6.get(network).copied().map(IpAddr::V6));
        all.dedup();
        Ok(all)
    }
}

/// Builds the binaries under test, so that stale ones are never tested, and returns the path of
/// `meshctl`. If `MESH_BIN_DIR` is set, the prebuilt binaries in that directory are used instead.
///
/// # Errors
/// Fails if the build fails.
pub fn binaries() -> Result<PathBuf> {
    if let Some(dir) = env::var_os("MESH_BIN_DIR") {
        return Ok(PathBuf::from(dir).join("meshctl"));
    }
    let exe = env::current_exe().context("find this test")?;
    let dir = xtask::programs_beside(&exe)?;
    let binaries = ["--bin", "meshd", "--bin", "meshctl", "--bin", "mesh-cni"];
    let mut build = cargo(&["build", "--quiet", "--workspace"]);
    build.args(binaries);
    if dir.ends_with("release") {
        build.arg("--release");
    }
    let status = build.status().context("run cargo")?;
    ensure!(status.success(), "meshd and meshctl do not build");
    Ok(dir.join("meshctl"))
}

/// Retries `attempt` until it succeeds. Most attempts start a program, so a long wait polls less
/// often.
///
/// # Errors
/// Returns the last error once `timeout` has passed.
pub fn eventually<T>(
    what: &str,
    timeout: Duration,
    attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    poll(what, timeout, PAUSE_MAX, attempt)
}

/// Like [`eventually`], but polls at the highest rate throughout, for a wait that is timed.
///
/// # Errors
/// Returns the last error once `timeout` has passed.
pub fn promptly<T>(what: &str, timeout: Duration, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    poll(what, timeout, PAUSE_MIN, attempt)
}

fn poll<T>(
    what: &str,
    timeout: Duration,
    pause_max: Duration,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    let began = Instant::now();
    loop {
        let error = match attempt() {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };

        let waited = began.elapsed();
        let Some(left) = timeout.checked_sub(waited) else {
            return Err(error.context(format!("{what}: not within {timeout:?}")));
        };
        thread::sleep((waited / 4).clamp(PAUSE_MIN, pause_max).min(left));
    }
}

impl Cluster {
    /// Wraps a running lab. `clear` makes its networks unencrypted.
    #[must_use]
    pub fn new(lab: Lab, clear: bool) -> Self {
        Self { lab, clear, ipv6: false, wire: None }
    }

    /// Sets whether [`Self::network`] creates dual-stack networks.
    #[must_use]
    pub fn with_ipv6(self, ipv6: bool) -> Self {
        Self { ipv6, ..self }
    }

    /// The `curl` and `ping` flags (`-4`, `-6`) for the address families of the cluster's networks.
    pub fn family_flags(&self) -> &'static [&'static str] {
        if self.ipv6 { &["-4", "-6"] } else { &["-4"] }
    }

    /// Attaches the packet capture of the underlay.
    #[must_use]
    pub fn with_wire(self, wire: Option<Wire>) -> Self {
        Self { wire, ..self }
    }

    /// Returns the packet capture of the underlay.
    ///
    /// # Errors
    /// Fails if the underlay is not being captured.
    pub fn wire(&self) -> Result<&Wire> {
        self.wire.as_ref().context("the underlay is not being captured")
    }

    /// Consumes the cluster handle and returns the underlay's packet capture, so that the caller
    /// can keep capturing while the lab shuts down.
    #[must_use]
    pub fn into_wire(self) -> Option<Wire> {
        self.wire
    }

    /// Returns the overlay MTU: the underlay's MTU minus the outer IP, UDP, VXLAN and Ethernet
    /// headers. Encryption also costs ESP's headers, trailer and tag, and a second UDP header.
    pub fn mtu(&self) -> u32 {
        let Topology { mtu, underlay, .. } = self.lab.topology();
        let v6 = if underlay == Family::Ipv6 { 20 } else { 0 };
        mtu - if self.clear { 50 } else { 92 } - v6
    }

    /// Whether its networks are unencrypted.
    pub fn is_clear(&self) -> bool {
        self.clear
    }

    pub fn host_command(&self, program: PathBuf, node: &str) -> Command {
        let mut command = Command::new(program);
        let host = format!("unix://{}", self.lab.places().socket(node).display());
        command.env("MESH_HOST", &host).env("DOCKER_HOST", &host);
        command
    }

    /// Runs `meshctl` against a node. `line` is split at whitespace.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn meshctl(&self, node: &str, line: &str) -> Result<CommandResult> {
        let mut command = self.host_command(self.lab.meshctl().to_owned(), node);
        command.args(line.split_whitespace());
        run(command, b"")
    }

    /// Runs the stock `docker` against a node.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn docker(&self, node: &str, line: &str) -> Result<CommandResult> {
        let mut command = self.host_command("docker".into(), node);
        command.args(line.split_whitespace());
        run(command, b"")
    }

    /// Runs `meshctl` or `docker` against a node, with arguments that may contain spaces.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn client(&self, program: &str, node: &str, args: &[&str]) -> Result<CommandResult> {
        let meshctl = (program == "meshctl").then(|| self.lab.meshctl().to_owned());
        let mut command = self.host_command(meshctl.unwrap_or_else(|| program.into()), node);
        command.args(args);
        run(command, b"")
    }

    /// Runs a command in a task, through the API of `m1`.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn in_task(&self, task: &str, command: &[&str]) -> Result<CommandResult> {
        let mut exec = self.host_command(self.lab.meshctl().to_owned(), "m1");
        exec.args(["task", "exec", task, "--"]).args(command);
        run(exec, b"")
    }

    /// Runs a shell script in a task and returns its output.
    ///
    /// # Errors
    /// When it cannot be started, or fails.
    pub fn task_sh(&self, task: &str, script: &str) -> Result<String> {
        self.in_task(task, &["bash", "-c", script])?.ok()
    }

    /// Runs a command in a machine.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn on(&self, machine: &str, command: &[&str]) -> Result<CommandResult> {
        run(self.lab.exec(machine, command), b"")
    }

    /// Fetches a URL from within a machine and returns the JSON that `whoami` answers with.
    ///
    /// # Errors
    /// Fails if there is no answer or the answer is not JSON.
    pub fn fetch(&self, machine: &str, url: &str) -> Result<Value> {
        // A packet capture reports a leak if it sees the text `MARKER` between nodes. A request
        // from a node's own namespace crosses the underlay unencrypted by design, so only the
        // `client` machine sends the marker.
        let word = if machine == "client" { MARKER } else { "nothing" };
        let header = format!("X-Marker: {word}");
        let curl = ["curl", "-sS", "-H", &header, "--max-time", "5", url];
        let body = self.on(machine, &curl)?.ok()?;
        serde_json::from_str(&body).with_context(|| format!("{url} answered {body:?}"))
    }

    /// Like [`Self::fetch`], but from within a task. A host name in the URL is resolved to IPv4
    /// only.
    ///
    /// # Errors
    /// As [`Self::fetch`].
    pub fn fetch_in_task(&self, task: &str, url: &str) -> Result<Value> {
        self.fetch_in_task_over("-4", task, url)
    }

    /// Like [`Self::fetch_in_task`], with the family that `flag` selects. Without a flag, curl
    /// would fall back to the other family and hide a fault.
    pub fn fetch_in_task_over(&self, flag: &str, task: &str, url: &str) -> Result<Value> {
        let header = format!("X-Marker: {MARKER}");
        let curl = ["curl", flag, "-sS", "-H", &header, "--max-time", "5", url];
        let body = self.in_task(task, &curl)?.ok()?;
        serde_json::from_str(&body).with_context(|| format!("{url} answered {body:?}"))
    }

    /// Calls the API of `m1`.
    ///
    /// # Errors
    /// Fails if the API refuses the request.
    pub fn api(&self, method: &str, path: &str) -> Result<Value> {
        self.lab.call("m1", method, path, None)
    }

    /// Sends a request with a raw body to the API of `m1`.
    ///
    /// # Errors
    /// When there is no answer.
    pub fn raw(&self, method: &str, path: &str, body: &[u8]) -> Result<http::Answer> {
        http::send(&self.lab.places().socket("m1"), method, path, body, SOON)
    }

    /// Names of the nodes by id.
    ///
    /// # Errors
    /// When the API refuses.
    pub fn node_names(&self) -> Result<BTreeMap<String, String>> {
        let nodes = self.api("GET", "/nodes")?;
        let name =
            |node: &Value| Some((text(&node["ID"])?, text(&node["Description"]["Hostname"])?));
        Ok(list(&nodes).iter().filter_map(name).collect())
    }

    /// Returns the name of the leader, as node `via` reports it.
    ///
    /// # Errors
    /// Fails if the API refuses the request or there is no leader.
    pub fn leader(&self, via: &str) -> Result<String> {
        let nodes = self.lab.call(via, "GET", "/nodes", None)?;
        let leads = |node: &&Value| node["ManagerStatus"]["Leader"] == true;
        let leader = list(&nodes).iter().find(leads).context("there is no leader")?;
        field(&leader["Description"], "Hostname")
    }

    /// Waits until `node ls` on node `via` shows `word` in the row of `node`, for example `Ready`,
    /// `Down` or `Reachable`.
    ///
    /// # Errors
    /// Fails if the word does not appear in time.
    pub fn wait_node(&self, via: &str, node: &str, word: &str) -> Result<()> {
        eventually(&format!("{node} to be {word}"), SOON, || {
            let nodes = self.meshctl(via, "node ls")?.ok()?;
            ensure!(row_of(&nodes, node).contains(word), "{nodes}");
            Ok(())
        })
    }

    /// Waits until `node ls` on node `via` shows `node` as `Disconnected`, or already as `Down`.
    ///
    /// # Errors
    /// Fails if the node stays reachable.
    pub fn wait_disconnected(&self, via: &str, node: &str) -> Result<()> {
        eventually(&format!("{node} to be disconnected"), SOON, || {
            let nodes = self.meshctl(via, "node ls")?.ok()?;
            let row = row_of(&nodes, node);
            ensure!(row.contains("Disconnected") || row.contains("Down"), "{nodes}");
            Ok(())
        })
    }

    /// All tasks of a service, also past ones, newest first.
    ///
    /// # Errors
    /// When there is no such service.
    pub fn tasks(&self, service: &str) -> Result<Vec<Task>> {
        let id = self.api("GET", &format!("/services/{service}"))?;
        let id = text(&id["ID"]).context("a service without id")?;
        let names = self.node_names()?;
        let tasks =
            self.api("GET", &format!("/tasks?filters=%7B%22service%22:%5B%22{id}%22%5D%7D"))?;
        let mut tasks: Vec<_> = list(&tasks).iter().collect();
        tasks.sort_by_key(|task| std::cmp::Reverse(text(&task["CreatedAt"])));
        Ok(tasks.into_iter().map(|task| to_task(service, task, &names)).collect())
    }

    /// Lists the tasks of a service whose actual and desired states are both `running`.
    ///
    /// # Errors
    /// When there is no such service.
    pub fn running(&self, service: &str) -> Result<Vec<Task>> {
        let mut tasks = self.tasks(service)?;
        tasks.retain(|task| task.state == "running" && task.desired == "running");
        tasks.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(tasks)
    }

    /// Waits until exactly `count` tasks of a service run.
    ///
    /// # Errors
    /// Fails if that number is not reached in time.
    pub fn wait_running(&self, service: &str, count: usize) -> Result<Vec<Task>> {
        eventually(&format!("{count} running tasks of {service}"), SOON, || {
            let tasks = self.running(service)?;
            let all = self.tasks(service)?;
            let states: Vec<_> = all.iter().map(|t| (&t.name, &t.state, &t.error)).collect();
            ensure!(tasks.len() == count, "{} run: {states:?}", tasks.len());
            Ok(tasks)
        })
    }

    /// Waits until exactly `count` tasks of a service run, and none of them is in `old`.
    ///
    /// # Errors
    /// Fails if that does not happen in time.
    pub fn wait_replaced(
        &self,
        service: &str,
        count: usize,
        old: &BTreeSet<String>,
        timeout: Duration,
    ) -> Result<()> {
        promptly(&format!("{service} to be replaced"), timeout, || {
            let tasks = self.tasks(service)?;
            let alive: Vec<_> = tasks.iter().filter(|task| task.state == "running").collect();
            let fresh = alive.iter().filter(|task| !old.contains(&task.id)).count();
            let states: Vec<_> = tasks.iter().map(|t| (&t.name, &t.state, &t.error)).collect();
            let alive = alive.len();
            ensure!(fresh == count && alive == count, "{fresh} new of {alive}: {states:?}");
            Ok(())
        })
    }

    /// Returns a service's VIPs on a network, in the order in which the API lists them.
    ///
    /// # Errors
    /// Fails if there is no such service or network, or the service has no VIP there.
    pub fn vips(&self, service: &str, network: &str) -> Result<Vec<IpAddr>> {
        let id = &self.api("GET", &format!("/networks/{network}"))?["Id"];
        let endpoint = &self.api("GET", &format!("/services/{service}"))?["Endpoint"];
        let on_network = list(&endpoint["VirtualIPs"]).iter().filter(|vip| vip["NetworkID"] == *id);
        let vips: Vec<_> = on_network.filter_map(|vip| without_prefix(&vip["Addr"])).collect();
        ensure!(!vips.is_empty(), "{service} has no VIP on {network}: {endpoint}");
        Ok(vips)
    }

    /// Creates an overlay network with meshctl. It is dual-stack if [`Self::with_ipv6`] asked for
    /// that.
    ///
    /// # Errors
    /// When it is refused.
    pub fn network(&self, options_and_name: &str) -> Result<String> {
        let ipv6 = if self.ipv6 { "--ipv6" } else { "" };
        self.network_via("meshctl", &format!("{ipv6} {options_and_name}"))
    }

    /// Creates an overlay network with `meshctl` or `docker`. Unlike [`Self::network`], it never
    /// adds `--ipv6` by itself.
    pub fn network_via(&self, program: &str, options_and_name: &str) -> Result<String> {
        let clear = if self.clear { "--opt encrypted=false" } else { "" };
        let line = format!("network create --driver overlay {clear} {options_and_name}");
        self.client(program, "m1", &Vec::from_iter(line.split_whitespace()))?.ok()
    }

    /// Creates a service with `--runtime process` and waits until all its tasks run. It polls the
    /// API, because `service create` would spend five more seconds verifying that the tasks stay
    /// up.
    ///
    /// # Errors
    /// When it is refused or its tasks do not run.
    pub fn service(&self, options: &str, command: &str) -> Result<()> {
        self.service_args(
            &options.split_whitespace().collect::<Vec<_>>(),
            &command.split_whitespace().collect::<Vec<_>>(),
        )
    }

    /// Like [`Self::service`], but with arguments that may contain spaces.
    ///
    /// # Errors
    /// As [`Self::service`].
    pub fn service_args(&self, options: &[&str], command: &[&str]) -> Result<()> {
        let id = self.create(options, command)?;
        eventually(&format!("all tasks of {options:?} to run"), SOON, || {
            let services = self.api("GET", "/services?status=true")?;
            let service = list(&services).iter().find(|service| service["ID"] == id.as_str());
            let status = &service.context("it is not listed")?["ServiceStatus"];
            let [run, want] = ["RunningTasks", "DesiredTasks"].map(|key| status[key].as_u64());
            ensure!(run.is_some() && run == want && run != Some(0), "{status}");
            Ok(())
        })
    }

    /// Creates a service and returns its id without waiting for its tasks.
    ///
    /// # Errors
    /// When it is refused.
    pub fn create(&self, options: &[&str], command: &[&str]) -> Result<String> {
        let mut create = self.host_command(self.lab.meshctl().to_owned(), "m1");
        create.args(["service", "create", "--detach", "--quiet", "--runtime", "process"]);
        create.args(options).arg("--").args(command);
        run(create, b"")?.ok()
    }

    /// Changes how many tasks a service has, and waits until that many run.
    ///
    /// # Errors
    /// When it is refused or they do not run.
    pub fn scale(&self, service: &str, count: usize) -> Result<Vec<Task>> {
        self.meshctl("m1", &format!("service scale --detach {service}={count}"))?.ok()?;
        self.wait_running(service, count)
    }

    /// Creates network `app` and service `web`, which runs `whoami` on HTTP 80, TCP 7 and UDP 7.
    ///
    /// # Errors
    /// When either is refused.
    pub fn web(&self, options: &str) -> Result<()> {
        self.network("app")?;
        self.service(&format!("--name web --network app {options}"), WHOAMI)
    }

    /// Creates service `shell` on network `app`. Cases run commands in its only task, `shell.1`.
    ///
    /// # Errors
    /// When it is refused.
    pub fn shell(&self) -> Result<()> {
        self.service("--name shell --replicas 1 --network app", "sleep infinity")
    }

    /// A counter of a node's data plane.
    ///
    /// # Errors
    /// When there is no such counter.
    pub fn counter(&self, node: &str, name: &str) -> Result<u64> {
        let stats = self.lab.call(node, "GET", "/mesh/node/stats", None)?;
        let counters = list(&stats["Counters"]);
        let counter = counters.iter().find(|counter| counter["Name"] == name);
        counter
            .and_then(|counter| counter["Value"].as_u64())
            .with_context(|| format!("{node} has no counter {name:?}: {stats}"))
    }

    /// Removes all services and networks that users made.
    ///
    /// # Errors
    /// Fails if a service or network cannot be removed.
    pub fn empty(&self) -> Result<()> {
        let Ok(services) = self.api("GET", "/services") else {
            // The node is not in a cluster, so there is nothing to remove.
            return Ok(());
        };
        for service in list(&services) {
            let id = text(&service["ID"]).context("a service without id")?;
            self.api("DELETE", &format!("/services/{id}"))?;
        }
        eventually("all user networks to be removed", SOON, || {
            let networks = self.api("GET", "/networks")?;
            let is_user_network = |n: &&Value| n["Scope"] == "swarm" && n["Ingress"] != true;
            for network in list(&networks).iter().filter(is_user_network) {
                let id = text(&network["Id"]).context("a network without id")?;
                self.api("DELETE", &format!("/networks/{id}"))?;
            }
            Ok(())
        })
    }

    /// Returns the last lines of every daemon's log.
    #[must_use]
    pub fn logs(&self) -> String {
        let mut tails = String::new();
        for node in self.lab.nodes() {
            let path = self.lab.places().log(&node.name);
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            tails.push_str(&format!("-- {}\n", path.display()));
            for line in &lines[lines.len().saturating_sub(15)..] {
                tails.push_str(&format!("   {line}\n"));
            }
        }
        tails
    }
}

/// The command of a service whose tasks answer each request with their identity.
pub const WHOAMI: &str = "meshctl whoami --http 80 --tcp 7 --udp 7";

fn to_task(service: &str, task: &Value, nodes: &BTreeMap<String, String>) -> Task {
    let node_id = text(&task["NodeID"]).unwrap_or_default();
    let number = task["Slot"].as_u64().map_or_else(|| node_id.clone(), |slot| slot.to_string());
    let (mut addresses, mut addresses6) = (BTreeMap::new(), BTreeMap::new());
    for attachment in list(&task["NetworksAttachments"]) {
        let network = text(&attachment["Network"]["Spec"]["Name"]).unwrap_or_default();
        for address in list(&attachment["Addresses"]).iter().filter_map(without_prefix) {
            addresses.entry(network.clone()).or_insert_with(|| address.to_string());
            if let IpAddr::V6(address) = address {
                addresses6.insert(network.clone(), address);
            }
        }
    }
    Task {
        id: text(&task["ID"]).unwrap_or_default(),
        name: format!("{service}.{number}"),
        node: nodes.get(&node_id).cloned().unwrap_or_default(),
        state: text(&task["Status"]["State"]).unwrap_or_default(),
        desired: text(&task["DesiredState"]).unwrap_or_default(),
        error: text(&task["Status"]["Err"]).unwrap_or_default(),
        addresses,
        addresses6,
    }
}

/// Parses a value such as `10.0.1.2/24`, and returns its address.
fn without_prefix(value: &Value) -> Option<IpAddr> {
    value.as_str()?.split('/').next()?.parse().ok()
}

/// Returns the first row of a table that has `word` as a whole word. A substring match could hit a
/// random id.
#[must_use]
pub fn row_of<'a>(table: &'a str, word: &str) -> &'a str {
    let has = |line: &&str| line.split_whitespace().any(|column| column == word);
    table.lines().find(has).unwrap_or_default()
}

/// Returns the elements of a JSON array, or an empty slice for any other value.
#[must_use]
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns a JSON value's text if the value is a string.
#[must_use]
pub fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

/// Returns a string field of a JSON object.
///
/// # Errors
/// Fails if the field is missing or is not a string.
pub fn field(value: &Value, name: &str) -> Result<String> {
    text(&value[name]).with_context(|| format!("no {name:?} in {value}"))
}

/// The address to bind a client's socket to, so that it can reach `peer`.
#[must_use]
pub fn any_socket(peer: IpAddr) -> SocketAddr {
    match peer {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// The address in `address:port`.
///
/// # Errors
/// When there is no port.
pub fn host_of(socket: &str) -> Result<&str> {
    match socket.rsplit_once(':') {
        Some((host, _)) => Ok(host),
        None => bail!("{socket:?} is not an address with a port"),
    }
}
