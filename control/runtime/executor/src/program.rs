//! Works out the program that a task's shim runs, for a container or for a host program.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use mesh_types::{container::Container, host_access::Device, task::TaskAssignment};

use crate::{Image, context::TaskContext, contract::ContainerSpec, env::merge_env, grants::Grants};

/// The default PATH of root on Debian, and of containers in Docker.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The part of a shim's spec that differs between containers and host programs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Program {
    pub(crate) argv: Vec<String>,
    pub(crate) env: Vec<String>,
    pub(crate) dir: Option<PathBuf>,
    pub(crate) container: Option<ContainerSpec>,
}

/// Builds the program of a task that runs on the host.
///
/// # Errors
/// A message for the user.
pub(crate) fn for_host(task: &TaskAssignment, context: &TaskContext) -> Result<Program, String> {
    let argv: Vec<String> = task.spec.command.iter().chain(&task.spec.args).cloned().collect();
    if argv.is_empty() {
        return Err("no command given; give one after the options: -- COMMAND ARG…".to_owned());
    }
    let mut env = vec!["HOME=/root".to_owned()];
    merge_env(&mut env, &context.env);
    merge_env(&mut env, &task.spec.env);
    let mut env = with_defaults(env, context);
    if let Some(dir) = &context.path_dir {
        for entry in &mut env {
            if let Some(path) = entry.strip_prefix("PATH=") {
                *entry = format!("PATH={}:{path}", dir.display());
            }
        }
    }
    let dir = task.spec.dir.as_ref().map(PathBuf::from);
    Ok(Program { argv, env, dir, container: None })
}

/// Builds the program of a container. The image supplies the settings that the task omits.
///
/// # Errors
/// A message for the user.
pub(crate) fn for_container(
    task: &TaskAssignment,
    context: &TaskContext,
    image: &Image,
) -> Result<Program, String> {
    let config = image.config.config().clone().unwrap_or_default();
    let to_vec = |list: &Option<Vec<String>>| list.clone().unwrap_or_default();
    // Overriding the entry point also drops the image's arguments, which belong to the image's
    // entry point.
    let entry = if task.spec.command.is_empty() { to_vec(config.entrypoint()) } else { Vec::new() };
    let uses_image_args = task.spec.command.is_empty() && task.spec.args.is_empty();
    let args = if uses_image_args { to_vec(config.cmd()) } else { task.spec.args.clone() };
    let argv = [entry, task.spec.command.clone(), args].concat();
    if argv.is_empty() {
        return Err("no command specified, and the image has none".to_owned());
    }
    let mut env = Vec::new();
    merge_env(&mut env, &context.env);
    merge_env(&mut env, &to_vec(config.env()));
    merge_env(&mut env, &task.spec.env);
    let dir = task.spec.dir.as_ref().or(config.working_dir().as_ref());
    let dir = dir.filter(|dir| !dir.is_empty()).map(|dir| Path::new("/").join(dir));
    let mut requested = task.spec.container.clone();
    if requested.host_access.privileged {
        lift_confinement(&mut requested);
    }
    requested.host_access.devices.extend(task.generic.cdi_devices().cloned().map(Device::Cdi));
    let user = requested.user.or_else(|| config.user().clone()).unwrap_or_default();
    let stop_signal = config.stop_signal().clone().filter(|signal| !signal.is_empty());
    let container = ContainerSpec {
        layers: image.layers.clone(),
        user,
        stop_signal,
        groups: requested.groups,
        tty: requested.tty,
        stdin: requested.stdin,
        read_only: requested.read_only,
        init: requested.init,
        cap_add: requested.cap_add,
        cap_drop: requested.cap_drop,
        sysctls: requested.sysctls,
        ulimits: requested.ulimits,
        oom_score_adj: requested.oom_score_adj,
        privileges: requested.privileges,
        host_access: requested.host_access,
        grants: Grants::default(),
        shm_bytes: requested.shm_bytes,
        apparmor: None,
        mounts: Vec::new(),
    };
    let mut env = with_defaults(env, context);
    // `KEY` without a value unsets the variable, but only in standalone containers. Tasks of
    // services keep the image's value, because existing services may depend on that.
    if task.standalone.is_some() {
        unset(&mut env, &task.spec.env);
    }
    Ok(Program { argv, env, dir, container: Some(container) })
}

/// Removes each variable whose last entry in `requested` is a name without a value.
fn unset(env: &mut Vec<String>, requested: &[String]) {
    fn name(entry: &str) -> &str {
        entry.split_once('=').map_or(entry, |(name, _)| name)
    }
    let last: BTreeMap<_, _> = requested.iter().map(|entry| (name(entry), entry)).collect();
    env.retain(|entry| last.get(name(entry)).is_none_or(|last| last.contains('=')));
}

/// Applies the settings that `--privileged` implies. As in Docker, a seccomp or AppArmor profile
/// that the user names explicitly still applies.
fn lift_confinement(requested: &mut Container) {
    requested.cap_add = ["ALL".to_owned()].into();
    requested.cap_drop.clear();
    requested.host_access.unmasked = true;
    let privileges = &mut requested.privileges;
    privileges.seccomp_unconfined |= privileges.seccomp_profile.is_none();
    privileges.apparmor_unconfined |= privileges.apparmor_profile.is_none();
}

/// Prepends the default PATH and HOSTNAME, unless `env` sets them.
fn with_defaults(env: Vec<String>, context: &TaskContext) -> Vec<String> {
    let mut all = vec![format!("PATH={PATH}"), format!("HOSTNAME={}", context.hostname)];
    merge_env(&mut all, &env);
    all
}

#[cfg(test)]
mod tests {
    use mesh_types::{fixtures::assignment, spec::TaskSpec};
    use oci_spec::image::{ConfigBuilder, ImageConfigurationBuilder};

    use super::*;

    fn task(spec: TaskSpec) -> TaskAssignment {
        assignment(1, spec)
    }

    fn strings(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn a_name_without_a_value_unsets_the_variable() {
        let mut env = strings(&["A=image", "AB=image", "C=own"]);
        unset(&mut env, &strings(&["A", "C", "C=own"]));
        assert_eq!(env, ["AB=image", "C=own"]);
    }

    #[test]
    fn the_users_environment_wins_but_keeps_meshctl_on_the_path() {
        let context = TaskContext {
            hostname: "h".into(),
            env: strings(&["MESH_TASK=web.1", "A=1"]),
            path_dir: Some("/opt/mesh".into()),
            ..TaskContext::default()
        };
        let env = strings(&["A=2", "PATH=/my/bin", "BARE"]);
        let spec = TaskSpec { args: strings(&["true"]), env, ..TaskSpec::default() };
        let env = for_host(&task(spec), &context).unwrap().env;
        assert!(env.contains(&"A=2".to_owned()) && !env.contains(&"A=1".to_owned()));
        assert!(env.contains(&"PATH=/opt/mesh:/my/bin".to_owned()), "{env:?}");
        assert!(env.contains(&"MESH_TASK=web.1".to_owned()));
        assert_eq!(env.iter().filter(|entry| entry.starts_with("PATH=")).count(), 1);
        assert!(!env.iter().any(|entry| entry.starts_with("BARE")));
    }

    #[test]
    fn the_image_supplies_the_settings_that_the_task_omits() {
        let config = ConfigBuilder::default()
            .entrypoint(strings(&["/entry"]))
            .cmd(strings(&["serve"]))
            .env(strings(&["PATH=/app", "A=image", "B=image"]))
            .working_dir("srv")
            .user("app")
            .build()
            .unwrap();
        let config = ImageConfigurationBuilder::default().config(config).build().unwrap();
        let image = Image { config, layers: vec!["/l1".into()] };
        let build = |command: &[&str], args: &[&str], env: &[&str], dir: Option<&str>| {
            let spec = TaskSpec {
                command: strings(command),
                args: strings(args),
                env: strings(env),
                dir: dir.map(str::to_owned),
                ..TaskSpec::default()
            };
            for_container(&task(spec), &TaskContext::default(), &image).unwrap()
        };
        let plain = build(&[], &[], &["A=mine"], None);
        assert_eq!(plain.argv, ["/entry", "serve"]);
        assert_eq!(plain.env, ["HOSTNAME=", "PATH=/app", "B=image", "A=mine"]);
        assert_eq!(plain.dir, Some("/srv".into()));
        assert_eq!(plain.container.unwrap().user, "app");
        assert_eq!(build(&[], &["x"], &[], Some("/y")).argv, ["/entry", "x"]);
        assert_eq!(build(&[], &[], &[], Some("/y")).dir, Some("/y".into()));
        assert_eq!(build(&["sh"], &[], &[], None).argv, ["sh"]);
        assert_eq!(build(&["sh"], &["-c", "x"], &[], None).argv, ["sh", "-c", "x"]);
        let empty = Image { config: Default::default(), layers: Vec::new() };
        let error = for_container(&task(TaskSpec::default()), &TaskContext::default(), &empty);
        assert!(error.unwrap_err().starts_with("no command specified"));
    }
}
