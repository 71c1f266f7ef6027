//! A service's secrets and configs: `--secret`, `--config`, and the flags of `service update` that
//! add and remove them. They accept the same `key=value` fields as in the Docker CLI.

use anyhow::{Context, Result};
use clap::Args;
use mesh_api::{ConfigReference, FileTarget, Secret, SecretReference};
use serde::Serialize;
use serde_json::{Value, json};

use super::spec::{list, object};
use crate::{
    client::{Client, escape},
    secret::Kind,
};

/// A parsed flag: the name of the secret or config, and the file that containers see.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Requested {
    source: String,
    file: FileTarget,
}

#[derive(Debug, Default, Args)]
pub(super) struct SecretArgs {
    /// Mount a secret as a file in /run/secrets: NAME, or
    /// source=NAME,target=FILE,uid=0,gid=0,mode=0444 (may be repeated)
    #[arg(long, value_parser = parse, value_name = "SECRET")]
    secret: Vec<Requested>,
    /// Mount a config as a file: NAME for /NAME, or source=NAME,target=/PATH,uid=0,gid=0,mode=0444
    /// (may be repeated)
    #[arg(long, value_parser = parse, value_name = "CONFIG")]
    config: Vec<Requested>,
}

#[derive(Debug, Default, Args)]
pub(super) struct SecretChangeArgs {
    /// Add a secret, as in `service create --secret`; replaces any with the same target (may be
    /// repeated)
    #[arg(long, value_parser = parse, value_name = "SECRET")]
    secret_add: Vec<Requested>,
    /// Remove a secret (may be repeated)
    #[arg(long, value_name = "NAME")]
    secret_rm: Vec<String>,
    /// Add a config, as in `service create --config`; replaces any with the same target (may be
    /// repeated)
    #[arg(long, value_parser = parse, value_name = "CONFIG")]
    config_add: Vec<Requested>,
    /// Remove a config (may be repeated)
    #[arg(long, value_name = "NAME")]
    config_rm: Vec<String>,
}

/// The secrets and configs that the flags name, with their ids.
#[derive(Debug, Default)]
pub(super) struct References {
    pub(super) secrets: Vec<SecretReference>,
    pub(super) configs: Vec<ConfigReference>,
}

impl SecretArgs {
    /// Looks up the secrets and configs that the flags name.
    pub(super) async fn references(&self, client: &Client) -> Result<References> {
        find(client, &self.secret, &self.config).await
    }
}

impl SecretChangeArgs {
    /// Looks up the secrets and configs that the flags add.
    pub(super) async fn references(&self, client: &Client) -> Result<References> {
        find(client, &self.secret_add, &self.config_add).await
    }

    /// Applies the flags to a spec.
    pub(super) fn apply(&self, spec: &mut Value, added: &References) -> Result<()> {
        change(spec, ("Secrets", "SecretName"), &self.secret_rm, &added.secrets)?;
        change(spec, ("Configs", "ConfigName"), &self.config_rm, &added.configs)
    }
}

fn change(
    spec: &mut Value,
    (key, name): (&str, &str),
    removed: &[String],
    added: &[impl Serialize],
) -> Result<()> {
    if removed.is_empty() && added.is_empty() {
        return Ok(());
    }
    let references = list(object(spec, &["TaskTemplate", "ContainerSpec"])?, key)?;
    references.retain(|reference| !removed.iter().any(|removed| reference[name] == **removed));
    for add in added {
        let add = serde_json::to_value(add).context("cannot encode a reference")?;
        references.retain(|reference| reference["File"]["Name"] != add["File"]["Name"]);
        references.push(add);
    }
    if references.is_empty() {
        object(spec, &["TaskTemplate", "ContainerSpec"])?.insert(key.to_owned(), json!(null));
    }
    Ok(())
}

async fn find(client: &Client, secrets: &[Requested], configs: &[Requested]) -> Result<References> {
    let mut found = References::default();
    for Requested { source, file } in secrets {
        let (secret_id, secret_name) = look_up(client, Kind::Secret, source).await?;
        found.secrets.push(SecretReference { file: Some(file.clone()), secret_id, secret_name });
    }
    for Requested { source, file } in configs {
        let (config_id, config_name) = look_up(client, Kind::Config, source).await?;
        found.configs.push(ConfigReference { file: Some(file.clone()), config_id, config_name });
    }
    Ok(found)
}

async fn look_up(client: &Client, kind: Kind, name: &str) -> Result<(String, String)> {
    let found: Secret = client.get(&format!("{}/{}", kind.path(), escape(name))).await?;
    Ok((found.id, found.spec.name))
}

/// Parses `NAME`, or the long form `source=NAME,target=FILE,…`.
fn parse(text: &str) -> Result<Requested, String> {
    let mut source = String::new();
    let mut file =
        FileTarget { uid: "0".into(), gid: "0".into(), mode: 0o444, ..Default::default() };
    if !text.contains(['=', ',']) {
        text.clone_into(&mut source);
    } else {
        for field in text.split(',') {
            let invalid = || format!("invalid field `{field}`: it must be a key=value pair");
            let (key, value) = field.split_once('=').ok_or_else(invalid)?;
            match key.trim().to_ascii_lowercase().as_str() {
                "source" | "src" => value.clone_into(&mut source),
                "target" => value.clone_into(&mut file.name),
                "uid" => value.clone_into(&mut file.uid),
                "gid" => value.clone_into(&mut file.gid),
                "mode" => {
                    let mode = u32::from_str_radix(value.trim_start_matches("0o"), 8);
                    file.mode = mode.map_err(|_| {
                        format!("invalid mode `{value}`: use an octal mode, like 0440")
                    })?;
                }
                key => return Err(format!("unexpected key `{key}` in `{field}`")),
            }
        }
    }
    if source.is_empty() {
        return Err("source is required: add source=NAME".to_owned());
    }
    if file.name.is_empty() {
        file.name.clone_from(&source);
    }
    Ok(Requested { source, file })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_the_stock_cli_are_known() {
        let requested = parse("key").unwrap();
        assert_eq!(
            (&*requested.source, &*requested.file.name, requested.file.mode),
            ("key", "key", 0o444)
        );
        let requested = parse("source=site.v2,target=/etc/nginx/nginx.conf,uid=33,gid=4,mode=0440");
        let file = requested.unwrap().file;
        assert_eq!((&*file.name, &*file.uid, &*file.gid), ("/etc/nginx/nginx.conf", "33", "4"));
        assert_eq!(file.mode, 0o440);
        for (text, fragment) in [
            ("target=x", "source is required"),
            ("source=a,loud", "key=value"),
            ("source=a,colour=red", "unexpected key"),
            ("source=a,mode=rwx", "like 0440"),
        ] {
            assert!(parse(text).unwrap_err().contains(fragment), "{text}");
        }
    }

    #[test]
    fn a_secret_is_rotated_under_its_old_file_name() {
        let reference = |name: &str, target: &str| SecretReference {
            file: Some(parse(&format!("source={name},target={target}")).unwrap().file),
            secret_id: format!("id-{name}"),
            secret_name: name.to_owned(),
        };
        let mut spec = json!({"TaskTemplate": {"ContainerSpec": {
            "Secrets": [reference("key.1", "key"), reference("other", "other")]}}});
        let added =
            References { secrets: vec![reference("key.2", "key")], ..References::default() };
        SecretChangeArgs::default().apply(&mut spec, &added).unwrap();
        let secrets = &spec["TaskTemplate"]["ContainerSpec"]["Secrets"];
        assert_eq!(*secrets, json!([reference("other", "other"), reference("key.2", "key")]));
        let rm = |names: &[&str]| SecretChangeArgs {
            secret_rm: names.iter().map(|name| (*name).to_owned()).collect(),
            ..SecretChangeArgs::default()
        };
        rm(&["other", "key.2"]).apply(&mut spec, &References::default()).unwrap();
        assert_eq!(spec["TaskTemplate"]["ContainerSpec"]["Secrets"], json!(null));
    }
}
