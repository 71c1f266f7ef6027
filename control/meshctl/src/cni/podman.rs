//! Checks the settings that podman needs in order to use the plugin (containers.conf(5)).

use std::{env, fs, path::PathBuf};

use toml::de::{DeTable, DeValue};

/// The settings file that the operator edits.
pub(super) const SETTINGS: &str = "/etc/containers/containers.conf";

/// Returns advice for each setting that podman lacks, or nothing if podman is not installed.
pub(super) fn advice() -> Vec<&'static str> {
    let path = env::var_os("PATH").unwrap_or_default();
    if !env::split_paths(&path).any(|dir| dir.join("podman").exists()) {
        return Vec::new();
    }
    missing_settings(
        &files().iter().filter_map(|file| fs::read_to_string(file).ok()).collect::<Vec<_>>(),
    )
}

/// Lists the settings files that podman reads when it runs as root. Later files take precedence.
fn files() -> Vec<PathBuf> {
    if let Some(only) = env::var_os("CONTAINERS_CONF").filter(|path| !path.is_empty()) {
        return vec![only.into()];
    }
    let drop_ins = fs::read_dir(format!("{SETTINGS}.d")).into_iter().flatten().flatten();
    let drop_ins = drop_ins.map(|file| file.path());
    let mut drop_ins: Vec<_> =
        drop_ins.filter(|it| it.extension().is_some_and(|it| it == "conf")).collect();
    drop_ins.sort();
    ["/usr/share/containers/containers.conf", SETTINGS]
        .map(PathBuf::from)
        .into_iter()
        .chain(drop_ins)
        .collect()
}

fn missing_settings(texts: &[String]) -> Vec<&'static str> {
    let files: Vec<_> = texts.iter().filter_map(|text| DeTable::parse(text).ok()).collect();
    let value = |table: &str, key: &str| -> Option<&DeValue<'_>> {
        let mut last_first = files.iter().rev();
        last_first.find_map(|file| Some(file.get_ref().get(table)?.get_ref().get(key)?.get_ref()))
    };
    let backend = value("network", "network_backend").and_then(DeValue::as_str);
    let reserves = value("engine", "enable_port_reservation").and_then(DeValue::as_bool);
    let all = [
        (backend != Some("cni"))
            .then_some("podman may ignore CNI plugins: set network_backend = \"cni\" in [network]"),
        (reserves != Some(false)).then_some(
            "podman's -p fails because it binds a port that is already published: set \
             enable_port_reservation = false in [engine]",
        ),
    ];
    all.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_file_that_has_a_setting_counts() {
        let good = "[network]\nnetwork_backend = 'cni'\n[engine]\nenable_port_reservation = false";
        let count = |texts: &[&str]| {
            missing_settings(&Vec::from_iter(texts.iter().map(|&it| it.into()))).len()
        };
        assert_eq!(count(&[]), 2);
        assert_eq!(count(&[good, "[engine]\n#enable_port_reservation = true", "["]), 0);
        assert_eq!(count(&[good, "network.network_backend = 'netavark'"]), 1);
    }
}
