//! Converts secrets and configs between the API's form and the store's. This module rejects only
//! values that the store's types cannot represent. [`mesh_control::command::Command::check`] does
//! the remaining validation later.

use mesh_api as api;
use mesh_control::{
    command::Rejection,
    model::{Secret, SecretSpec},
};
use mesh_types::{
    SecretId,
    secret::{SecretKind, SecretRef},
};

use super::{time, version};
use crate::error::ApiError;

/// The name of Docker's template driver.
pub(crate) const GOLANG: &str = "golang";

/// Converts a secret or config for clients. A secret's data is left out.
pub(crate) fn secret(secret: &Secret) -> api::Secret {
    let SecretSpec { name, labels, data, template, driver, template_options } = secret.spec.clone();
    let templating = api::DriverConfig { name: GOLANG.into(), options: template_options };
    api::Secret {
        id: secret.id.to_string(),
        version: version(&secret.meta),
        created_at: time(secret.meta.created_ms),
        updated_at: time(secret.meta.updated_ms),
        spec: api::SecretSpec {
            name,
            labels,
            data: (secret.kind == SecretKind::Config).then_some(api::Data(data)),
            driver: driver.map(|name| api::DriverConfig { name, ..Default::default() }),
            templating: template.then_some(templating),
        },
    }
}

/// Converts the spec of a secret or config to the store's form.
pub(crate) fn spec(input: api::SecretSpec) -> Result<SecretSpec, ApiError> {
    let driver = input.driver.unwrap_or_default();
    if !driver.options.is_empty() {
        return Err(ApiError::bad_request(
            "Driver.Options (driver_opts) are not passed to a secret's driver: use labels",
        ));
    }
    let api::DriverConfig { name: templating, options } = input.templating.unwrap_or_default();
    if !["", GOLANG].contains(&templating.as_str()) {
        return Err(ApiError::bad_request(format!(
            "invalid --template-driver {templating} (Templating.Name): use {GOLANG}"
        )));
    }
    Ok(SecretSpec {
        name: input.name,
        labels: input.labels,
        data: input.data.map_or_else(|| Vec::new().into(), |data| data.0),
        template: !templating.is_empty(),
        template_options: options,
        driver: Some(driver.name).filter(|name| !name.is_empty()),
    })
}

/// The secrets and configs that a container's spec refers to.
pub(super) fn references(input: &api::ContainerSpec) -> Result<Vec<SecretRef>, ApiError> {
    let secrets = input.secrets.iter().map(|item| {
        reference(SecretKind::Secret, &item.secret_id, &item.secret_name, item.file.as_ref())
    });
    let configs = input.configs.iter().map(|item| {
        reference(SecretKind::Config, &item.config_id, &item.config_name, item.file.as_ref())
    });
    secrets.chain(configs).collect()
}

fn reference(
    kind: SecretKind,
    id: &str,
    name: &str,
    file: Option<&api::FileTarget>,
) -> Result<SecretRef, ApiError> {
    let kind_name = kind.name();
    let refuse = |reason: String| ApiError::from(Rejection::Invalid(reason));
    if id.is_empty() || name.is_empty() {
        return Err(refuse(format!("malformed {kind_name} reference")));
    }
    let file =
        file.ok_or_else(|| refuse(format!("malformed {kind_name} reference, no target provided")))?;
    if file.name.is_empty() {
        let reason =
            format!("malformed file {kind_name} reference, invalid target file name provided");
        return Err(refuse(reason));
    }
    let owner = |field: &str, text: &str| match text {
        "" => Ok(0),
        text => text.parse::<u32>().map_err(|_| {
            refuse(format!(
                "{kind_name} {name}: invalid {field} `{text}`: give a number, like 1000"
            ))
        }),
    };
    Ok(SecretRef {
        kind,
        id: id.parse::<SecretId>().map_err(|_| refuse(format!("{kind_name} not found: {name}")))?,
        name: name.to_owned(),
        target: file.name.clone(),
        uid: owner("uid", &file.uid)?,
        gid: owner("gid", &file.gid)?,
        mode: file.mode,
    })
}

/// The inverse of [`references`].
pub(super) fn lists(
    references: &[SecretRef],
) -> (Vec<api::SecretReference>, Vec<api::ConfigReference>) {
    let (mut secrets, mut configs) = (Vec::new(), Vec::new());
    for secret in references {
        let file = Some(api::FileTarget {
            name: secret.target.clone(),
            uid: secret.uid.to_string(),
            gid: secret.gid.to_string(),
            mode: secret.mode,
        });
        let (id, name) = (secret.id.to_string(), secret.name.clone());
        match secret.kind {
            SecretKind::Secret => {
                secrets.push(api::SecretReference { file, secret_id: id, secret_name: name });
            }
            SecretKind::Config => {
                configs.push(api::ConfigReference { file, config_id: id, config_name: name });
            }
        }
    }
    (secrets, configs)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(container: Value) -> Result<Vec<SecretRef>, ApiError> {
        references(&serde_json::from_value(container).unwrap())
    }

    #[test]
    fn references_round_trip() {
        let id = SecretId::from_bits(7).to_string();
        let file = json!({"Name": "/etc/x", "UID": "33", "GID": "0", "Mode": 0o440});
        let secret = json!([{"File": file, "SecretID": id, "SecretName": "key"}]);
        let config = json!([{"File": file, "ConfigID": id, "ConfigName": "site"}]);
        let stored = read(json!({"Secrets": secret, "Configs": config})).unwrap();
        assert_eq!((stored[0].uid, stored[0].mode, &stored[1].name[..]), (33, 0o440, "site"));
        assert_eq!(serde_json::to_value(lists(&stored)).unwrap(), json!([secret, config]));
    }

    #[test]
    fn an_incomplete_reference_gets_dockers_error() {
        let id = SecretId::from_bits(7).to_string();
        let file = |uid: &str| json!({"Name": "x", "UID": uid});
        for (secret, expected) in [
            (json!({"SecretName": "key"}), "malformed secret reference"),
            (json!({"SecretID": id, "SecretName": "key"}), "no target provided"),
            (json!({"SecretID": id, "SecretName": "key", "File": {}}), "invalid target file name"),
            (json!({"SecretID": "x", "SecretName": "key", "File": file("")}), "not found: key"),
            (json!({"SecretID": id, "SecretName": "key", "File": file("www")}), "uid `www`"),
        ] {
            let error = read(json!({"Secrets": [secret]})).unwrap_err();
            assert!(error.status == 400 && error.message.contains(expected), "{error}");
        }
    }
}
