//! Translates Docker's `daemon.json` into a configuration file for meshd.

use std::{fmt::Write as _, fs, path::Path};

use mesh_image::ProxyUrl;
use mesh_types::{container::LogDriver, spec::Labels};
use serde_json::{Map, Value};

use super::{BYTES_MAX, ConfigErrors, parse};

/// The result of translating a `daemon.json`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Imported {
    /// The text of the configuration file.
    pub text: String,
    /// One line for each key that was not translated, with what to do instead.
    pub left_out: Vec<String>,
}

/// The keys of `daemon.json` that meshd does not need or configures another way, each with the
/// advice to print.
const ADVICE: &[(&str, &str)] = &[
    ("live-restore", "not needed: tasks always outlive the daemon"),
    ("storage-driver", "not needed: images are stacked by overlayfs"),
    ("exec-opts", "not needed: mesh has only one cgroup driver"),
    ("iptables", "not needed: mesh has its own nftables rules"),
    ("ip-forward", "not needed: mesh forwards only its tasks' traffic"),
    ("userland-proxy", "not needed: published ports need no process"),
    ("experimental", "not needed"),
    ("dns", "use `service create --dns`"),
    ("dns-search", "use `service create --dns-search`"),
    ("dns-opts", "use `service create --dns-option`"),
    ("init", "use `service create --init`"),
    ("no-new-privileges", "use `meshctl service create --security-opt no-new-privileges`"),
    ("seccomp-profile", "use `meshctl service create --security-opt seccomp=FILE`"),
    ("cgroup-parent", "set `cgroup_parent` to the directory of a cgroup (v2)"),
    ("mtu", "use `network create --opt com.docker.network.driver.mtu=…`"),
    ("bip", "make its subnet the first of `local_addr_pools`"),
    ("fixed-cidr", "use `network create --driver bridge --ip-range`"),
    ("bridge", "local networks use no bridge device"),
    ("icc", "use `network create --opt com.docker.network.bridge.enable_icc=false`"),
];

/// Reads and translates a file.
///
/// # Errors
/// The file cannot be read, is too large, or is not a JSON object.
pub fn import(path: &Path) -> Result<Imported, ConfigErrors> {
    let import_error =
        |why: String| ConfigErrors(vec![format!("cannot import {}: {why}", path.display())]);
    let size = fs::metadata(path).map_err(|error| import_error(error.to_string()))?.len();
    if size > BYTES_MAX {
        return Err(import_error(format!("{size} bytes is too large for a configuration file")));
    }
    let text = fs::read_to_string(path).map_err(|error| import_error(error.to_string()))?;
    let name = path.display().to_string();
    translate(&text, &name).map_err(|error| import_error(error.to_string()))
}

fn translate(json: &str, name: &str) -> serde_json::Result<Imported> {
    let mut input: Map<String, Value> = serde_json::from_str(json)?;
    let mut imported = Imported { text: format!("# From {name}.\n"), left_out: Vec::new() };
    imported.log_driver(input.remove("log-driver"), input.remove("log-opts"));
    if let Some(pools) = input.remove("default-address-pools") {
        imported.pools(&pools);
    }
    if let Some(proxies) = input.remove("proxies") {
        imported.proxies(&proxies);
    }
    for (key, value) in input {
        match translate_key(&key, &value) {
            Ok((option, value)) => imported.set(&key, option, &value),
            Err(why) => imported.left_out.push(format!("`{key}`: {why}")),
        }
    }
    Ok(imported)
}

/// Translates one of Docker's keys into the name of our option and its value in TOML.
fn translate_key(key: &str, value: &Value) -> Result<(&'static str, String), String> {
    let text = || value.as_str().map(quoted).ok_or_else(|| "must be a string".to_owned());
    let list = || {
        let items = value.as_array().ok_or_else(|| "must be a list".to_owned())?;
        let items: Option<Vec<&str>> = items.iter().map(Value::as_str).collect();
        items.ok_or_else(|| "must be a list of strings".to_owned())
    };
    Ok(match key {
        "registry-mirrors" => ("registry_mirrors", quoted(&list()?.join(","))),
        "insecure-registries" => ("insecure_registries", quoted(&list()?.join(","))),
        "labels" => ("engine_labels", quoted(&list()?.join(","))),
        "cdi-spec-dirs" => ("cdi_spec_dirs", quoted(&list()?.join(","))),
        "node-generic-resources" => ("generic_resources", quoted(&list()?.join(","))),
        "group" => ("socket_group", text()?),
        "metrics-addr" => ("metrics_addr", text()?),
        "swarm-default-advertise-addr" => ("advertise_addr", text()?),
        // Use a subdirectory of Docker's data root, so that mesh's state is on the same disk but
        // does not mix with Docker's files.
        "data-root" => {
            let root = value.as_str().ok_or("must be a string")?;
            ("state_dir", quoted(&format!("{}/mesh", root.trim_end_matches('/'))))
        }
        "debug" if value == true => ("log", quoted("debug")),
        "debug" => return Err("not needed".to_owned()),
        "log-level" => ("log", text()?.replace("fatal", "error")),
        "log-format" => ("log_format", text()?),
        "hosts" => match list()?.as_slice() {
            [host] if host.starts_with("unix://") => ("socket", quoted(&host["unix://".len()..])),
            _ => return Err("set `socket` for one unix socket, and `api_addr` for TCP".to_owned()),
        },
        "default-ulimits" => ("default_ulimits", quoted(&ulimits(value)?)),
        _ => {
            let known = ADVICE.iter().find(|(known, _)| *known == key);
            return Err(known.map_or("mesh has no equivalent", |(_, why)| why).to_owned());
        }
    })
}

fn ulimits(value: &Value) -> Result<String, String> {
    let limits = value.as_object().ok_or_else(|| "must be an object".to_owned())?;
    // Docker reads a missing limit as 0.
    let format_limit = |(name, limit): (&String, &Value)| {
        let [soft, hard] = ["Soft", "Hard"].map(|key| limit[key].as_i64().unwrap_or(0));
        format!("{name}={soft}:{hard}")
    };
    Ok(limits.iter().map(format_limit).collect::<Vec<_>>().join(","))
}

impl Imported {
    /// Translates Docker's address pools into pools for local networks. They also become the pools
    /// for overlays if they all have the same subnet size, which overlays require.
    fn pools(&mut self, input: &Value) {
        let key = "default-address-pools";
        let pool = |pool: &Value| Some((pool["base"].as_str()?.to_owned(), pool["size"].as_u64()?));
        let pools = input.as_array().and_then(|pools| pools.iter().map(pool).collect());
        let Some(pools): Option<Vec<(String, u64)>> = pools else {
            return self
                .left_out
                .push(format!("`{key}`: must be a list of pools with base and size"));
        };
        let Some((_, size)) = pools.first() else { return };
        let local = Vec::from_iter(pools.iter().map(|(base, size)| format!("{base}:{size}")));
        self.set(key, "local_addr_pools", &quoted(&local.join(",")));
        if pools.iter().any(|(_, other)| other != size) {
            return self.left_out.push(format!(
                "`{key}`: the pools have subnets of different sizes, and overlays have one size: \
                 set `default_addr_pool` and `default_addr_pool_mask_length`"
            ));
        }
        let bases: Vec<&str> = pools.iter().map(|(base, _)| base.as_str()).collect();
        self.set(key, "default_addr_pool", &quoted(&bases.join(",")));
        self.set(key, "default_addr_pool_mask_length", &size.to_string());
    }

    /// Translates the proxies. Messages never quote a proxy's URL, which may contain a password.
    fn proxies(&mut self, input: &Value) {
        let Some(input) = input.as_object() else {
            return self.left_out.push("`proxies`: must be an object".to_owned());
        };
        for (key, value) in input {
            let checked = match (key.as_str(), value.as_str()) {
                ("http-proxy" | "https-proxy", Some(url)) => ProxyUrl::from(url).check(),
                ("no-proxy", Some(_)) => Ok(()),
                (_, Some(_)) => Err("mesh has no equivalent"),
                (_, None) => Err("must be a string"),
            };
            match checked {
                Ok(()) => self.set("proxies", &key.replace('-', "_"), &value.to_string()),
                Err(why) => self.left_out.push(format!("`proxies`: `{key}`: {why}")),
            }
        }
    }

    /// Adds `option = value` to the generated configuration if meshd would accept it. Otherwise
    /// reports Docker's `key` as not translated.
    fn set(&mut self, key: &str, option: &str, value: &str) {
        let line = format!("{option} = {value}\n");
        if self.text.contains(&format!("\n{option} = ")) {
            return self.left_out.push(format!("`{key}`: another key has set `{option}`"));
        }
        match parse(&line, "") {
            Ok(_) => self.text.push_str(&line),
            Err(why) => {
                let why = why.to_string();
                let why = why.rsplit_once("`: ").map_or(&*why, |(_, why)| why);
                self.left_out.push(format!("`{key}`: {why}"));
            }
        }
    }

    /// Translates the log driver. An unsupported log option is left out, and the rest are kept.
    fn log_driver(&mut self, name: Option<Value>, options: Option<Value>) {
        if name.is_none() && options.is_none() {
            return;
        }
        let name = name.as_ref().and_then(Value::as_str).unwrap_or("json-file").to_owned();
        let mut driver = LogDriver { name, options: Labels::new() };
        let mut input: Vec<_> = match options {
            Some(Value::Object(input)) => input.into_iter().collect(),
            _ => Vec::new(),
        };
        // The driver is validated after each option is added. Add the address first, because some
        // drivers are invalid without one.
        input.sort_by_key(|(key, _)| !key.ends_with("-address"));
        for (key, value) in input {
            let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            driver.options.insert(key.clone(), value);
            if let Err(why) = driver.check() {
                driver.options.remove(&key);
                self.left_out.push(format!("`log-opts`: `{key}`: {why}"));
            }
        }
        if let Err(why) = driver.check() {
            return self.left_out.push(format!("`log-driver`: {why}"));
        }
        let _ = writeln!(self.text, "log_driver = {}", quoted(&driver.name));
        let options: Vec<_> = driver.options.iter().map(|(k, v)| format!("{k}={v}")).collect();
        if !options.is_empty() {
            self.set("log-opts", "log_opts", &quoted(&options.join(",")));
        }
    }
}

/// Quotes a string for TOML, which accepts JSON's string syntax.
fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supported_keys_are_translated_and_the_rest_are_listed() {
        let json = r#"{
            "log-driver": "json-file",
            "log-opts": {"max-size": "10m", "max-file": "3", "mode": "blocking", "labels": "a,b"},
            "registry-mirrors": ["https://mirror.example:5000", "http://10.0.0.1"],
            "insecure-registries": ["10.0.0.0/8"],
            "labels": ["zone=a", "disk=ssd"],
            "data-root": "/data/docker/",
            "hosts": ["unix:///run/m.sock"],
            "default-address-pools": [{"base": "10.10.0.0/16", "size": 26}],
            "default-ulimits": {"nofile": {"Name": "nofile", "Hard": 64000, "Soft": 1024}},
            "node-generic-resources": ["gpu=UUID1", "gpu=UUID2", "ssd=4"],
            "live-restore": true,
            "init": true,
            "no-new-privileges": true,
            "seccomp-profile": "/etc/docker/seccomp.json",
            "cgroup-parent": "/docker",
            "metrics-addr": "nowhere",
            "bip": "10.9.0.1/24",
            "shiny": 1
        }"#;
        let imported = translate(json, "daemon.json").unwrap();
        let expected = r#"# From daemon.json.
log_driver = "json-file"
log_opts = "labels=a,b,max-file=3,max-size=10m"
"#;
        assert!(imported.text.starts_with(expected), "{}", imported.text);
        for line in [
            r#"registry_mirrors = "https://mirror.example:5000,http://10.0.0.1""#,
            r#"insecure_registries = "10.0.0.0/8""#,
            r#"engine_labels = "zone=a,disk=ssd""#,
            r#"state_dir = "/data/docker/mesh""#,
            r#"socket = "/run/m.sock""#,
            r#"default_addr_pool = "10.10.0.0/16""#,
            "default_addr_pool_mask_length = 26",
            r#"local_addr_pools = "10.10.0.0/16:26""#,
            r#"default_ulimits = "nofile=1024:64000""#,
            r#"generic_resources = "gpu=UUID1,gpu=UUID2,ssd=4""#,
        ] {
            assert!(
                imported.text.lines().any(|actual| actual == line),
                "{line}: {}",
                imported.text
            );
        }
        assert!(parse(&imported.text, "meshd.toml").is_ok());
        let left_out = imported.left_out.join("\n");
        for message in [
            "`log-opts`: `mode`: log option mode must be non-blocking",
            "`live-restore`: not needed",
            "`init`: use `service create --init`",
            "`no-new-privileges`: use `meshctl service create --security-opt",
            "`seccomp-profile`: use `meshctl service create --security-opt",
            "`cgroup-parent`: set `cgroup_parent`",
            "`metrics-addr`: ",
            "`bip`: make its subnet the first",
            "`shiny`: mesh has no equivalent",
        ] {
            assert!(left_out.contains(message), "{message}: {left_out}");
        }
        assert_eq!(imported.left_out.len(), 9, "{left_out}");
    }

    #[test]
    fn invalid_pools_are_reported() {
        for (pools, message) in [
            (
                r#"[{"base": "10.1.0.0/16", "size": 24}, {"base": "10.2.0.0/16", "size": 26}]"#,
                "sizes",
            ),
            (r#"[{"base": "10.1.0.0/16"}]"#, "base and size"),
            (r#""10.1.0.0/16""#, "base and size"),
            (r#"[{"base": "10.1.0.9/16", "size": 24}]"#, "it should be 10.1.0.0/16"),
        ] {
            let imported =
                translate(&format!(r#"{{"default-address-pools": {pools}}}"#), "d").unwrap();
            assert!(
                imported.left_out.concat().contains(message),
                "{pools}: {:?}",
                imported.left_out
            );
            assert!(!imported.text.contains("default_addr_pool ="), "{}", imported.text);
        }
    }

    #[test]
    fn proxies_are_translated_and_an_unusable_one_is_not_quoted() {
        let json = r#"{"proxies": {"http-proxy": "socks5://me:secret@p.test",
            "https-proxy": "http://me:secret@p.test:3128", "no-proxy": "*.test,10.0.0.0/8"}}"#;
        let imported = translate(json, "d").unwrap();
        let expected = "# From d.\nhttps_proxy = \"http://me:secret@p.test:3128\"\n\
                        no_proxy = \"*.test,10.0.0.0/8\"\n";
        assert_eq!(imported.text, expected);
        let message = imported.left_out.concat();
        assert!(
            message.contains("`http-proxy`: SOCKS") && !message.contains("secret"),
            "{message}"
        );
    }

    #[test]
    fn an_unsupported_log_driver_is_reported() {
        let json = r#"{"log-driver": "splunk", "log-opts": {"splunk-token": "x"}}"#;
        let imported = translate(json, "d").unwrap();
        assert_eq!(imported.text, "# From d.\n");
        assert!(imported.left_out.last().unwrap().contains("there is no log driver `splunk`"));
        assert!(translate("[]", "d").is_err());
    }
}
