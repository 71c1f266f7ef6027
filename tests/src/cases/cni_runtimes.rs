//! The CNI plugin with the programs that it is meant for: podman, and Debian's other CNI plugins.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{
    cni::{Container, address, attached, check_success, plugin, refused, wait_attached},
    group,
};
use crate::cluster::{Cluster, CommandResult, SOON, WHOAMI, eventually, field, run};

group!("runtimes": podman_calls_and_serves_across_nodes, each_version_works_in_a_chain);

/// The directory in which Debian installs its CNI plugins.
const PLUGINS: &str = "/usr/lib/cni";

/// Runs podman on a node, with all of its state in the lab's directories.
struct Podman<'a> {
    c: &'a Cluster,
    node: &'a str,
    dir: PathBuf,
    /// The runtime directory, whose path podman requires to be short.
    run_dir: PathBuf,
}

impl Drop for Podman<'_> {
    fn drop(&mut self) {
        let _ = self.podman(&["rm", "--all", "--force", "--time", "0"]);
        let _ = fs::remove_dir_all(&self.dir);
        let _ = fs::remove_dir_all(&self.run_dir);
    }
}

impl<'a> Podman<'a> {
    /// Configures podman as the manual describes. Also verifies that `meshctl cni check` names the
    /// settings that are still missing.
    fn new(c: &'a Cluster, node: &'a str, install: &str) -> Result<Self> {
        let dir = c.lab.places().state_dir(node).join("podman");
        let run_dir = c.lab.places().socket(node).with_extension("podman");
        let podman = Self { c, node, dir, run_dir };
        let dir = podman.dir.display();
        let busybox = format!("install -D $(command -v busybox) {dir}/image/bin/busybox");
        c.on(node, &["sh", "-c", &busybox])?.ok()?;
        let settings = |network: &str, engine: &str| {
            let text = format!(
                "[containers]\ndefault_ulimits = []\n\
                 [network]\ncni_plugin_dirs = ['{dir}/bin']\nnetwork_config_dir = '{dir}/net.d'\n\
                 {network}\n\
                 [engine]\nlock_type = 'file'\ncgroup_manager = 'cgroupfs'\n\
                 events_logger = 'none'\ntmp_dir = '{dir}/tmp'\n{engine}\n"
            );
            fs::write(podman.dir.join("containers.conf"), text)
        };
        let cni = |line: &str| {
            let mut command = c.host_command(plugin(c).with_file_name("meshctl"), node);
            command.env("CONTAINERS_CONF", podman.dir.join("containers.conf"));
            let line = format!("cni {line} --bin-dir {dir}/bin --conf-dir {dir}/net.d");
            command.args(line.split(' '));
            run(command, b"")?.ok()
        };
        cni(&format!("install {install}"))?;
        let needed = ["network_backend = \"cni\"", "enable_port_reservation = false"];
        settings("", "")?;
        let output = cni("check")?;
        ensure!(needed.iter().all(|line| output.contains(line)), "{output}");
        settings(needed[0], needed[1])?;
        let output = cni("check")?;
        ensure!(!needed.iter().any(|line| output.contains(line)), "{output}");
        Ok(podman)
    }

    fn podman(&self, args: &[&str]) -> Result<CommandResult> {
        let (dir, run_dir) = (self.dir.display(), self.run_dir.display());
        let line = format!(
            "env CONTAINERS_CONF={dir}/containers.conf podman --root {dir}/root --runroot \
             {run_dir} --storage-driver vfs"
        );
        self.c.on(self.node, &[&line.split(' ').collect::<Vec<_>>(), args].concat())
    }

    /// Runs a script in a new container and returns its output.
    fn run(&self, options: &str, script: &str) -> Result<String> {
        // With these options the container leaves no cgroup, and exits even if the test is killed.
        let line = format!(
            "run --cgroups no-conmon --cgroup-parent / --timeout 300 --network app {options} \
             --rootfs {}/image /bin/busybox sh -c",
            self.dir.display()
        );
        self.podman(&line.split(' ').chain([script]).collect::<Vec<_>>())?.ok()
    }
}

fn podman_calls_and_serves_across_nodes(c: &Cluster) -> Result<()> {
    const MAC: &str = "92:d0:c6:0a:29:33";
    c.network("--attachable --subnet 10.78.0.0/24 app")?;
    c.service("--name api --network app --constraint node.hostname==m1", WHOAMI)?;
    c.create(&["--name", "web", "--network", "app", "--replicas", "0"], &["true"])?;
    let (m1, w1) = (Podman::new(c, "m1", "app")?, Podman::new(c, "w1", "--service web app")?);
    let options = format!(
        "--detach --name shop --network-alias store --ip 10.78.0.77 --mac-address {MAC} \
         --publish 8080:80"
    );
    w1.run(&options, "cat /sys/class/net/eth0/address >/index.html; httpd -f")?;
    let get = |name: &str| format!("timeout 2 wget -qO- http://{name}/");
    let response = eventually("a service to answer on w1", SOON, || {
        w1.podman(&["exec", "shop", "/bin/busybox", "sh", "-c", &get("api")])?.ok()
    })?;
    ensure!(response.contains("\"client\":\"10.78.0.77:"), "{response}");

    m1.run("--detach --name buyer", "sleep 1d")?;
    for name in ["web", "shop", "store"] {
        eventually(&format!("{name} to answer on m1"), SOON, || {
            let output =
                m1.podman(&["exec", "buyer", "/bin/busybox", "sh", "-c", &get(name)])?.ok()?;
            ensure!(output.trim() == MAC, "{output}");
            Ok(())
        })?;
    }
    let url = format!("http://{}:8080/", c.lab.node("w1")?.address);
    ensure!(c.on("client", &["curl", "-sS", "--max-time", "5", &url])?.ok()?.trim() == MAC);
    let inspected = c.api("GET", "/networks/app")?["Containers"].to_string();
    ensure!(["shop", "buyer", MAC].iter().all(|word| inspected.contains(word)), "{inspected}");

    drop((m1, w1));
    let inspected = c.api("GET", "/networks/app")?["Containers"].to_string();
    ensure!(!inspected.contains("shop") && !inspected.contains("buyer"), "{inspected}");
    Ok(())
}

/// A chain of plugins for one container, called as libcni calls them.
struct Chain<'a> {
    c: &'a Cluster,
    container: &'a Container<'a>,
    version: &'a str,
    plugins: &'a [Value],
}

impl Chain<'_> {
    fn call_plugin(&self, verb: &str, config: &Value, earlier: &Value) -> Result<Value> {
        let mut config = config.clone();
        (config["cniVersion"], config["name"]) = (self.version.into(), "app".into());
        if !earlier.is_null() {
            config["prevResult"] = earlier.clone();
        }
        let kind = field(&config, "type")?;
        if kind == "mesh-cni" {
            return self.container.call(verb, &config, &[]);
        }
        let program = Path::new(PLUGINS).join(&kind);
        let mut command = self.c.lab.exec(self.container.node, &[&program.to_string_lossy()]);
        command.env("CNI_COMMAND", verb).env("CNI_PATH", PLUGINS).env("CNI_IFNAME", "eth0");
        command.env("CNI_CONTAINERID", &self.container.id).env("CNI_NETNS", self.container.netns());
        let result = run(command, config.to_string().as_bytes())?;
        let output =
            result.clone().ok().with_context(|| format!("{verb} of {kind}: {result:?}"))?;
        Ok(serde_json::from_str(&output).unwrap_or_default())
    }

    fn add(&self) -> Result<Value> {
        self.plugins.iter().try_fold(Value::Null, |earlier, plugin| {
            let result = self.call_plugin("ADD", plugin, &earlier)?;
            ensure!(result["cniVersion"] == self.version && result["code"].is_null(), "{result}");
            Ok(result)
        })
    }
}

fn each_version_works_in_a_chain(c: &Cluster) -> Result<()> {
    c.network("--attachable app")?;
    let peer = Container::new(c, "m1", "peer")?;
    let peer_address = address(&peer.add(&Value::Null, &[])?)?;
    let data_dir = c.lab.places().state_dir("w1").join("tuning");
    let plugins = [
        json!({"type": "loopback"}),
        json!({"type": "mesh-cni"}),
        json!({"type": "tuning", "dataDir": data_dir, "sysctl": {"net.core.somaxconn": "777"}}),
        json!({"type": "portmap", "capabilities": {"portMappings": true}}),
    ];
    for version in ["0.3.1", "0.4.0", "1.0.0", "1.1.0"] {
        let container = Container::new(c, "w1", "chained")?;
        // Debian 12's plugins support CNI only up to 1.0.0, so at 1.1.0 our plugin runs alone.
        let alone = version == "1.1.0";
        let plugins = if alone { &plugins[1..2] } else { &plugins[..] };
        let chain = Chain { c, container: &container, version, plugins };
        let result = chain.add().with_context(|| version.to_owned())?;
        let names = result["interfaces"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|interface| &interface["name"]);
        ensure!(names.eq(["lo", "eth0"].iter().skip(alone.into())), "{result}");
        peer.reaches("chained", &address(&result)?)?;
        container.reaches("peer", &peer_address)?;
        ensure!(alone || container.run("cat /proc/sys/net/core/somaxconn")?.ok()?.trim() == "777");

        let own = json!({"cniVersion": version, "prevResult": result, "cni.dev/valid-attachments":
            [{"containerID": "chained", "ifname": "eth0"}]});
        for (verb, since) in [("CHECK", "0.4.0"), ("STATUS", "1.1.0"), ("GC", "1.1.0")] {
            let output = container.call(verb, &own, &[])?;
            if version >= since { check_success(output)? } else { refused(output, 1, version)? }
        }
        ensure!(container.call("VERSION", &own, &[])?["cniVersion"] == version);
        for plugin in plugins.iter().filter(|_| version >= "0.4.0") {
            check_success(chain.call_plugin("CHECK", plugin, &result)?)?;
        }
        ensure!(attached(c, "app")? == ["chained", "peer"]);
        for plugin in plugins.iter().rev() {
            check_success(chain.call_plugin("DEL", plugin, &result)?)?;
        }
        ensure!(!container.has("eth0")? && attached(c, "app")? == ["peer"]);
    }
    drop(peer);
    wait_attached(c, &[])
}
