//! The flags of `service update` that set a field of the spec, or add to and remove from one of its
//! lists. As in `update.rs`, the spec is edited as JSON.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use clap::Args;
use mesh_api::{NetworkTarget, Platform};
use serde_json::{Map, Value, json};

use super::{
    access::AccessChangeArgs,
    addresses::AddressArgs,
    autoscale::AutoscaleArgs,
    balance::BalanceChangeArgs,
    health::HealthArgs,
    image::resolved,
    log_driver::LogArgs,
    ports::PortChangeArgs,
    publish::{self, EndpointMode},
    restart::RestartArgs,
    rules::RuleArgs,
    spec::{RUNTIME_LABEL, list, object},
};
use crate::{
    client::{Client, escape},
    flags::{key_values, words},
    login,
};

#[derive(Debug, Default, Args)]
pub(super) struct ChangeArgs {
    /// The new image; for a host program it is only a label
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// The image's platforms, once they are resolved.
    #[arg(skip)]
    platforms: Vec<Platform>,
    /// Override the image's entry point; quoted as in a shell, or empty for none
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    #[command(flatten)]
    health: HealthArgs,
    #[command(flatten)]
    log: LogArgs,
    /// The host name of the tasks
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// The working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Add or replace a service label (may be repeated)
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a service label (may be repeated)
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Add or replace a container label (may be repeated)
    #[arg(long, value_name = "KEY=VALUE")]
    container_label_add: Vec<String>,
    /// Remove a container label (may be repeated)
    #[arg(long, value_name = "KEY")]
    container_label_rm: Vec<String>,
    /// Join a network: NAME or name=NAME,alias=ALIAS (may be repeated)
    #[arg(long, value_parser = publish::network, value_name = "NETWORK")]
    network_add: Vec<NetworkTarget>,
    /// Leave a network (may be repeated)
    #[arg(long, value_name = "NETWORK")]
    network_rm: Vec<String>,
    #[command(flatten)]
    ports: PortChangeArgs,
    /// Whether the service's name resolves to a VIP or to its tasks' addresses
    #[arg(long, value_enum)]
    endpoint_mode: Option<EndpointMode>,
    #[command(flatten)]
    autoscale: AutoscaleArgs,
    #[command(flatten)]
    balance: BalanceChangeArgs,
    #[command(flatten)]
    access: AccessChangeArgs,
    #[command(flatten)]
    rules: RuleArgs,
    #[command(flatten)]
    addresses: AddressArgs,
    #[command(flatten)]
    restart: RestartArgs,
}

/// Maps the network names in the flags to network ids.
pub(super) type Networks = BTreeMap<String, String>;

impl ChangeArgs {
    /// Looks up the networks that the flags name. They must exist, because specs refer to networks
    /// by id.
    pub(super) async fn networks(&self, client: &Client) -> Result<Networks> {
        let added = self.network_add.iter().map(|network| &network.target);
        let mut ids = Networks::new();
        for name in added.chain(&self.network_rm) {
            let network: mesh_api::Network =
                client.get(&format!("/networks/{}?scope=swarm", escape(name))).await?;
            ids.insert(name.clone(), network.id);
        }
        Ok(ids)
    }

    /// Applies the flags to a spec.
    pub(super) fn apply(&self, spec: &mut Value, networks: &Networks) -> Result<()> {
        self.container(spec)?;
        self.health.apply(spec)?;
        self.log.apply(spec)?;
        labels(spec, &[], &self.label_add, &self.label_rm)?;
        self.balance.apply(spec)?;
        self.access.apply(spec)?;
        let single = [self.restart.drain_label(), self.autoscale.label(), self.addresses.label()];
        for (label, value) in self.rules.labels()?.into_iter().chain(single.into_iter().flatten()) {
            object(spec, &["Labels"])?.insert(label, json!(value));
        }
        let container = &["TaskTemplate", "ContainerSpec"];
        labels(spec, container, &self.container_label_add, &self.container_label_rm)?;
        if !self.network_add.is_empty() || !self.network_rm.is_empty() {
            self.apply_networks(list(object(spec, &["TaskTemplate"])?, "Networks")?, networks);
        }
        if let Some(mode) = self.endpoint_mode {
            object(spec, &["EndpointSpec"])?.insert("Mode".into(), json!(mode.as_str()));
        }
        self.ports.apply(spec)?;
        self.restart(spec)
    }

    /// Pins `--image` to a digest, unless the service runs a host program, for which no image is
    /// pulled.
    pub(super) async fn pin(&mut self, client: &Client, service: &str) -> Result<()> {
        let Some(image) = &self.image else { return Ok(()) };
        let current: Value = client.get(&format!("/services/{}", escape(service))).await?;
        let labels = &current["Spec"]["TaskTemplate"]["ContainerSpec"]["Labels"];
        if labels[RUNTIME_LABEL] != "process" {
            let client = client.with_credentials(login::header(image)?);
            let (image, platforms) = resolved(&client, image).await;
            (self.image, self.platforms) = (Some(image), platforms);
        }
        Ok(())
    }

    /// Returns the image that the service will have after the update.
    pub(super) async fn image(&self, client: &Client, service: &str) -> Result<String> {
        if let Some(image) = &self.image {
            return Ok(image.clone());
        }
        let current: Value = client.get(&format!("/services/{}", escape(service))).await?;
        let image =
            current.pointer("/Spec/TaskTemplate/ContainerSpec/Image").and_then(Value::as_str);
        Ok(image.unwrap_or_default().to_owned())
    }

    fn container(&self, spec: &mut Value) -> Result<()> {
        let mut fields = Map::new();
        let texts = [
            ("Image", &self.image),
            ("Hostname", &self.hostname),
            ("Dir", &self.workdir),
            ("StopSignal", &self.restart.stop_signal),
        ];
        for (key, text) in texts {
            fields.extend(text.iter().map(|text| (key.to_owned(), json!(text))));
        }
        if let Some(entrypoint) = &self.entrypoint {
            fields.insert("Command".into(), json!(words(entrypoint)?));
        }
        let period = self.restart.stop_grace_period;
        fields.extend(period.map(|period| ("StopGracePeriod".to_owned(), json!(period))));
        if !fields.is_empty() {
            object(spec, &["TaskTemplate", "ContainerSpec"])?.extend(fields);
        }
        if !self.platforms.is_empty() {
            let placement = object(spec, &["TaskTemplate", "Placement"])?;
            placement.insert("Platforms".into(), json!(self.platforms));
        } else if self.image.is_some()
            && let Some(Value::Object(placement)) = spec.pointer_mut("/TaskTemplate/Placement")
        {
            // The new image's platforms are unknown, and the previous image's no longer apply.
            placement.remove("Platforms");
        }
        Ok(())
    }

    fn apply_networks(&self, attached: &mut Vec<Value>, networks: &Networks) {
        let id = |name: &str| networks.get(name).cloned().unwrap_or_else(|| name.to_owned());
        let matches = |network: &Value, name: &str| {
            network["Target"].as_str().is_some_and(|target| target == name || target == id(name))
        };
        attached.retain(|network| !self.network_rm.iter().any(|name| matches(network, name)));
        for add in &self.network_add {
            attached.retain(|network| !matches(network, &add.target));
            let mut network = json!({"Target": id(&add.target)});
            if !add.aliases.is_empty() {
                network["Aliases"] = json!(add.aliases);
            }
            attached.push(network);
        }
    }

    fn restart(&self, spec: &mut Value) -> Result<()> {
        let Some(policy) = self.restart.policy() else { return Ok(()) };
        let policy = serde_json::to_value(policy).context("cannot encode a restart policy")?;
        let fields = policy.as_object().into_iter().flatten();
        // An empty condition means that `--restart-condition` was not given.
        let fields = fields.filter(|(_, field)| **field != json!(""));
        object(spec, &["TaskTemplate", "RestartPolicy"])?
            .extend(fields.map(|(key, field)| (key.clone(), field.clone())));
        Ok(())
    }
}

/// Adds and removes labels of the object at `path`.
fn labels(spec: &mut Value, path: &[&str], add: &[String], remove: &[String]) -> Result<()> {
    if add.is_empty() && remove.is_empty() {
        return Ok(());
    }
    let path: Vec<&str> = path.iter().copied().chain(["Labels"]).collect();
    let labels = object(spec, &path)?;
    for key in remove {
        labels.remove(key);
    }
    labels.extend(key_values(add).map(|(key, value)| (key, json!(value))));
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn changed(flags: &str, mut spec: Value) -> Value {
        let line = format!("meshctl service update {flags} web");
        let cli = crate::Cli::try_parse_from(line.split_whitespace()).unwrap();
        let crate::Command::Service(crate::service::Command::Update(args)) = cli.command else {
            panic!("not an update: {flags}")
        };
        let networks = Networks::from([
            ("app".to_owned(), "id-app".to_owned()),
            ("db".to_owned(), "id-db".to_owned()),
        ]);
        args.change().apply(&mut spec, &networks).unwrap();
        spec
    }

    #[test]
    fn fields_are_set_and_others_survive() {
        let spec = json!({"Labels": {"a": "1", "b": "2"}, "Unknown": 1, "TaskTemplate": {
            "ContainerSpec": {"Image": "x", "Isolation": "default", "Labels": {"c": "3"}},
            "RestartPolicy": {"Condition": "any", "Delay": 1, "Unknown": true}}});
        let updated = changed(
            "--image y --entrypoint env --hostname h -w /tmp --label-add a=9 \
             --label-rm b --container-label-add d=4 \
             --container-label-rm c --stop-signal SIGINT --stop-grace-period 3s \
             --restart-delay 2s --restart-max-attempts 4 --endpoint-mode dnsrr",
            spec,
        );
        let expected = json!({"Labels": {"a": "9"}, "Unknown": 1,
            "EndpointSpec": {"Mode": "dnsrr"}, "TaskTemplate": {
            "ContainerSpec": {"Image": "y", "Isolation": "default", "Labels": {"d": "4"},
                "Command": ["env"], "Hostname": "h", "Dir": "/tmp", "StopSignal": "SIGINT",
                "StopGracePeriod": 3_000_000_000_u64},
            "RestartPolicy": {"Condition": "any", "Delay": 2_000_000_000_u64, "MaxAttempts": 4,
                "Unknown": true}}});
        assert_eq!(updated, expected);
        let updated = changed("--restart-condition none", json!({"TaskTemplate": null}));
        assert_eq!(updated, json!({"TaskTemplate": {"RestartPolicy": {"Condition": "none"}}}));
        assert_eq!(changed("", json!({"Labels": null})), json!({"Labels": null}));
    }

    #[test]
    fn the_drain_timeout_changes_only_its_label() {
        let updated = changed("--drain-timeout 2m", json!({"Labels": null}));
        assert_eq!(updated, json!({"Labels": {"mesh.drain-timeout": "2m"}}));
    }

    #[test]
    fn weights_come_after_labels() {
        let spec = json!({"Labels": {"mesh.lb-weight": "heavy"}});
        let updated = changed("--lb-weight 2 --label-rm mesh.lb-weight", spec);
        assert_eq!(updated, json!({"Labels": {"mesh.lb-weight": "2"}}));
    }

    #[test]
    fn platforms_are_those_of_the_image() {
        let spec = |platforms: Value| json!({"TaskTemplate": {"Placement": platforms}});
        let before = spec(json!({"Platforms": [{"OS": "linux"}], "MaxReplicas": 1}));
        assert_eq!(
            changed("--hostname h", before.clone())["TaskTemplate"]["Placement"],
            before["TaskTemplate"]["Placement"]
        );
        let updated = changed("--image y", before.clone());
        assert_eq!(updated["TaskTemplate"]["Placement"], json!({"MaxReplicas": 1}));
        let arm = Platform { architecture: "arm64".into(), os: "linux".into() };
        let change =
            ChangeArgs { image: Some("y".into()), platforms: vec![arm], ..ChangeArgs::default() };
        for (mut spec, max) in [(before, json!(1)), (json!({}), Value::Null)] {
            change.apply(&mut spec, &Networks::new()).unwrap();
            let placement = &spec["TaskTemplate"]["Placement"];
            let platforms = json!([{"Architecture": "arm64", "OS": "linux"}]);
            assert_eq!((&placement["Platforms"], &placement["MaxReplicas"]), (&platforms, &max));
        }
    }

    #[test]
    fn networks_and_ports_are_added_and_removed() {
        let spec = json!({"TaskTemplate": {"Networks": [{"Target": "id-app", "Aliases": ["x"]}]}});
        let updated = changed("--network-rm app --network-add name=db,alias=y", spec.clone());
        let networks = json!([{"Target": "id-db", "Aliases": ["y"]}]);
        assert_eq!(updated["TaskTemplate"]["Networks"], networks);
        let again = changed("--network-add app", spec);
        assert_eq!(again["TaskTemplate"]["Networks"], json!([{"Target": "id-app"}]));

        let ports = json!({"EndpointSpec": {"Ports": [
            {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"},
            {"Protocol": "udp", "TargetPort": 80, "PublishedPort": 8080}]}});
        let updated =
            changed("--publish-rm 80 --publish-add 8081:80 --publish-add 8080:80/udp", ports);
        let ports = updated["EndpointSpec"]["Ports"].as_array().unwrap();
        let actual: Vec<_> = ports
            .iter()
            .map(|port| format!("{}{}", port["Protocol"], port["PublishedPort"]))
            .collect();
        assert_eq!(actual, ["\"udp\"8080", "\"tcp\"8081"]);
    }

    #[test]
    fn one_of_several_ports_is_removed() {
        let port = |published| json!({"TargetPort": 80, "PublishedPort": published});
        let spec = |ports: &[Value]| json!({"EndpointSpec": {"Ports": ports}});
        let both = spec(&[port(5000), port(5001)]);
        assert_eq!(changed("--publish-rm 5001:80", both.clone()), spec(&[port(5000)]));
        assert_eq!(changed("--publish-rm 80", both.clone()), spec(&[]));
        for other in ["5002:80", "81", "80/udp"] {
            assert_eq!(changed(&format!("--publish-rm {other}"), both.clone()), both, "{other}");
        }
    }
}
