//! `meshctl service update`. The spec is edited as JSON, so that fields that meshctl does not know
//! are preserved.

use std::collections::BTreeSet;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use mesh_api::UpdateConfig;
use serde_json::{Value, json};

use super::{
    autoscale::check_manual_scaling,
    change::ChangeArgs,
    container::{ContainerArgs, ContainerListChangeArgs},
    dns::DnsArgs,
    generic::GenericArgs,
    mount::MountChangeArgs,
    progress::{self, WaitArgs, warn},
    release::Goal,
    resources::{PreferenceArgs, ResourceArgs},
    secret::SecretChangeArgs,
    spec::{list, object, set_replicas},
    update_config::PolicyArgs,
};
use crate::{
    client::{Client, Refused, escape},
    flags::{env, words},
    login,
    output::{print_line, warning},
    usage::Usage,
};

#[derive(Debug, Args)]
pub(crate) struct UpdateArgs {
    /// Replace the tasks even if nothing has changed; for a job, run it again
    #[arg(long)]
    force: bool,
    /// The command's arguments; quoted as in a shell
    #[arg(long, allow_hyphen_values = true, value_name = "ARGS")]
    args: Option<String>,
    /// Set an environment variable; a name alone takes its value from your environment (may be
    /// repeated)
    #[arg(long, value_name = "KEY=VALUE")]
    env_add: Vec<String>,
    /// Remove an environment variable (may be repeated)
    #[arg(long, value_name = "KEY")]
    env_rm: Vec<String>,
    /// The number of tasks
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    replicas: Option<u64>,
    /// The maximum number of concurrent tasks of a replicated job
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    max_concurrent: Option<u64>,
    /// Add a placement constraint, like node.labels.zone==a (may be repeated)
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_add: Vec<String>,
    /// Remove a placement constraint (may be repeated)
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_rm: Vec<String>,
    #[command(flatten)]
    change: ChangeArgs,
    #[command(flatten)]
    container: ContainerArgs,
    #[command(flatten)]
    container_lists: ContainerListChangeArgs,
    #[command(flatten)]
    mounts: MountChangeArgs,
    #[command(flatten)]
    secrets: SecretChangeArgs,
    #[command(flatten)]
    names: DnsArgs,
    #[command(flatten)]
    preferences: PreferenceArgs,
    #[command(flatten)]
    generic: GenericArgs,
    #[command(flatten)]
    resources: ResourceArgs,
    #[command(flatten)]
    policy: PolicyArgs,
    /// Return to the previous spec
    #[arg(long)]
    rollback: bool,
    /// Send your registry credentials (see `meshctl login`) to the nodes, so they can pull the
    /// image
    #[arg(long)]
    with_registry_auth: bool,
    /// Remove the registry credentials that the service has stored
    #[arg(long, conflicts_with_all = ["with_registry_auth", "rollback"])]
    registry_auth_rm: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Name or id
    service: String,
}

#[cfg(test)]
impl UpdateArgs {
    pub(super) fn change(&self) -> &ChangeArgs {
        &self.change
    }
}

pub(super) async fn run(client: &Client, mut args: UpdateArgs) -> Result<()> {
    if !args.wait.no_resolve_image {
        args.change.pin(client, &args.service).await?;
    }
    let environment = |name: &str| std::env::var(name).ok();
    let command = args.args.as_deref().map(words).transpose()?;
    let networks = args.change.networks(client).await?;
    let references = args.secrets.references(client).await?;
    let change = |spec: &mut Value| {
        let before = args.rollback.then(|| spec.clone());
        edit(spec, &args, command.as_deref(), environment)?;
        args.change.apply(spec, &networks)?;
        args.secrets.apply(spec, &references)?;
        if args.replicas.is_some() {
            check_manual_scaling(spec, &args.service)?;
        }
        if before.is_some_and(|before| before != *spec) {
            bail!(Usage("other flags may not be combined with --rollback".to_owned()));
        }
        Ok(())
    };
    let goal = if args.rollback { Goal::Rollback } else { Goal::Update };
    let client = match args.with_registry_auth {
        true => client
            .with_credentials(login::header(&args.change.image(client, &args.service).await?)?),
        false => client.clone(),
    };
    let query = if args.registry_auth_rm { "registryAuthFrom=none" } else { "" };
    send(&client, &args.service, goal, query, args.wait, change).await.map_err(name_upgrade)
}

/// Explains how a manager of 0.5 refuses `--registry-auth-rm`. Other errors pass unchanged.
///
/// Decides by text: that release gives this refusal no cause of its own.
fn name_upgrade(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<Refused>() {
        Some(refused) if refused.message == "unsupported registryAuthFrom value" => anyhow!(
            "--registry-auth-rm needs a manager of 0.6 or newer, so nothing was changed: upgrade \
             this manager, or connect to one that is upgraded"
        ),
        _ => error,
    }
}

#[derive(Debug, Args)]
pub(crate) struct RollbackArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Name or id
    service: String,
}

/// `meshctl service rollback`.
pub(super) async fn roll_back(client: &Client, args: RollbackArgs) -> Result<()> {
    send(client, &args.service, Goal::Rollback, "", args.wait, |_| Ok(())).await
}

async fn send(
    client: &Client,
    service: &str,
    goal: Goal,
    update_query: &str,
    wait: WaitArgs,
    change: impl Fn(&mut Value) -> Result<()>,
) -> Result<()> {
    let query = match goal {
        Goal::Update => update_query,
        Goal::Rollback => "rollback=previous",
    };
    let path = format!("/services/{}", escape(service));
    let (id, response) = client.modify("/services", &path, query, change).await?;
    warn(&response["Warnings"]);

    let is_unchanged = response.get("Spec").is_some_and(|spec| *spec == response["PreviousSpec"]);
    if goal == Goal::Rollback && is_unchanged {
        warning(format!(
            "the rollback of service {service} restores nothing, because its last update repeated \
             the spec before it: update it to the version that you want"
        ));
    }

    print_line(service)?;
    progress::wait(client, &id, &response, goal, wait).await
}

/// Applies the flags to a spec.
fn edit(
    spec: &mut Value,
    args: &UpdateArgs,
    command: Option<&[String]>,
    environment: impl Fn(&str) -> Option<String>,
) -> Result<()> {
    if let Some(replicas) = args.replicas {
        set_replicas(spec, &args.service, replicas)?;
    }
    if let Some(max) = args.max_concurrent {
        let Some(Value::Object(job)) = spec.pointer_mut("/Mode/ReplicatedJob") else {
            bail!("service {} is not a replicated job: leave out --max-concurrent", args.service)
        };
        job.insert("MaxConcurrent".into(), json!(max));
    }
    if args.force {
        let template = object(spec, &["TaskTemplate"])?;
        let before = template.get("ForceUpdate").and_then(Value::as_u64).unwrap_or(0);
        template.insert("ForceUpdate".into(), json!(before.wrapping_add(1)));
    }
    if let Some(command) = command {
        object(spec, &["TaskTemplate", "ContainerSpec"])?.insert("Args".into(), json!(command));
    }
    let added = env(&args.env_add, environment);
    if !added.is_empty() || !args.env_rm.is_empty() {
        fn key(entry: &str) -> &str {
            entry.split_once('=').map_or(entry, |(key, _)| key)
        }
        let list = list(object(spec, &["TaskTemplate", "ContainerSpec"])?, "Env")?;
        let set = added.iter().map(|entry| key(entry));
        let outdated: BTreeSet<&str> = set.chain(args.env_rm.iter().map(String::as_str)).collect();
        list.retain(|entry| !entry.as_str().is_some_and(|entry| outdated.contains(key(entry))));
        list.extend(added.iter().map(|entry| json!(entry)));
    }
    if !args.constraint_add.is_empty() || !args.constraint_rm.is_empty() {
        let list = list(object(spec, &["TaskTemplate", "Placement"])?, "Constraints")?;
        list.retain(|existing| {
            !existing.as_str().is_some_and(|existing| {
                args.constraint_rm.iter().any(|rm| same_constraint(rm, existing))
            })
        });
        for constraint in &args.constraint_add {
            if !list
                .iter()
                .filter_map(Value::as_str)
                .any(|existing| same_constraint(existing, constraint))
            {
                list.push(json!(constraint));
            }
        }
    }
    args.container.apply(spec)?;
    args.container_lists.apply(spec)?;
    args.mounts.apply(spec)?;
    args.names.apply(spec)?;
    args.preferences.apply(spec)?;
    args.generic.apply(spec)?;
    args.resources.apply(spec)?;
    policy(spec, "UpdateConfig", args.policy.update())?;
    policy(spec, "RollbackConfig", args.policy.rollback())
}

/// Merges the given fields into an update or rollback policy. The default parallelism of 1 is set
/// explicitly, because other clients read a missing parallelism as "update all tasks at once".
fn policy(spec: &mut Value, key: &str, changes: Option<UpdateConfig>) -> Result<()> {
    let Some(changes) = changes else { return Ok(()) };
    let fields = object(spec, &[key])?;
    fields.entry("Parallelism").or_insert(json!(1));
    if let Value::Object(changes) =
        serde_json::to_value(changes).context("cannot encode a policy")?
    {
        fields.extend(changes);
    }
    Ok(())
}

/// Whether two constraints are equal, ignoring whitespace around the key and the value.
fn same_constraint(a: &str, b: &str) -> bool {
    let parts = |text: &str| {
        let at = [text.find("=="), text.find("!=")].into_iter().flatten().min();
        let (key, rest) = text.split_at(at.unwrap_or(text.len()));
        let (operator, value) = rest.split_at(rest.len().min(2));
        (key.trim().to_owned(), operator.to_owned(), value.trim().to_owned())
    };
    parts(a) == parts(b)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn edited(flags: &str, mut spec: Value) -> Result<Value> {
        let raw = format!("meshctl service update {flags} web");
        let cli = crate::Cli::try_parse_from(words(&raw)?)?;
        let crate::Command::Service(crate::service::Command::Update(args)) = cli.command else {
            panic!("not an update: {flags}")
        };
        let command = args.args.as_deref().map(words).transpose()?;
        edit(&mut spec, &args, command.as_deref(), |name| {
            (name == "HOME").then(|| "/root".to_owned())
        })?;
        Ok(spec)
    }

    /// A spec as another client may have sent it, with fields that meshctl does not know.
    fn spec() -> Value {
        json!({
            "Name": "web", "Unknown": {"a": [1]},
            "TaskTemplate": {
                "ContainerSpec": {"Args": ["a"], "Env": ["A=1", "B=2", "AB"], "Unknown": true},
                "Placement": {"Constraints": ["node.role==worker"], "Platforms": [{"OS": "linux"}]},
                "ForceUpdate": 6,
            },
            "Mode": {"Replicated": {"Replicas": 2}},
            "UpdateConfig": {"Parallelism": 2, "Unknown": 1, "Order": "stop-first"},
        })
    }

    #[test]
    fn without_flags_nothing_changes() {
        assert_eq!(edited("", spec()).unwrap(), spec());
    }

    #[test]
    fn each_flag_changes_only_its_field() {
        let cases = [
            ("--force", "/TaskTemplate/ForceUpdate", json!(7)),
            ("--replicas 5", "/Mode/Replicated/Replicas", json!(5)),
            (
                "--args 'sh -c \"sleep  1\"'",
                "/TaskTemplate/ContainerSpec/Args",
                json!(["sh", "-c", "sleep  1"]),
            ),
            (
                "--env-add A=3 --env-add C=4 --env-add HOME --env-add NOSUCH --env-rm B",
                "/TaskTemplate/ContainerSpec/Env",
                json!(["AB", "A=3", "C=4", "HOME=/root"]),
            ),
            (
                "--constraint-add node.labels.zone==a --constraint-add node.role==worker",
                "/TaskTemplate/Placement/Constraints",
                json!(["node.role==worker", "node.labels.zone==a"]),
            ),
            (
                "--constraint-rm 'node.role == worker'",
                "/TaskTemplate/Placement/Constraints",
                json!([]),
            ),
            (
                "--update-delay 2s --update-order start-first --update-monitor 1s \
                 --update-failure-action rollback --update-max-failure-ratio 0.5",
                "/UpdateConfig",
                json!({
                    "Parallelism": 2, "Unknown": 1, "Order": "start-first",
                    "Delay": 2_000_000_000, "Monitor": 1_000_000_000,
                    "FailureAction": "rollback", "MaxFailureRatio": 0.5,
                }),
            ),
            ("--update-parallelism 0", "/UpdateConfig/Parallelism", json!(0)),
        ];
        for (flags, path, value) in cases {
            let mut expected = spec();
            *expected.pointer_mut(path).unwrap() = value;
            assert_eq!(edited(flags, spec()).unwrap(), expected, "{flags}");
        }
    }

    #[test]
    fn dns_flags_edit_the_dns_config() {
        let dns = |flags: &str, dns: Value| {
            let before = json!({"TaskTemplate": {"ContainerSpec": {"DNSConfig": dns}}});
            edited(flags, before).unwrap()["TaskTemplate"]["ContainerSpec"]["DNSConfig"].take()
        };
        assert_eq!(
            dns("--dns-add 10.0.0.9 --dns-add 10.0.0.9 --dns-rm 10.0.0.8", json!(null)),
            json!({"Nameservers": ["10.0.0.9"]})
        );
        assert_eq!(
            dns(
                "--dns-search-add b.test --dns-search-rm a.test --dns-option-add ndots:2 \
                 --dns-option-rm rotate",
                json!({"Nameservers": ["10.0.0.8"], "Search": ["a.test"], "Options": ["rotate"]})
            ),
            json!({"Nameservers": ["10.0.0.8"], "Search": ["b.test"], "Options": ["ndots:2"]})
        );
    }

    #[test]
    fn missing_objects_and_lists_are_created() {
        let minimal = json!({"TaskTemplate": {"Placement": null, "ContainerSpec": {"Env": null}}});
        let updated = edited(
            "--constraint-add node.id==x --env-add A=1 --rollback-delay 1s --force",
            minimal,
        );
        let expected = json!({
            "TaskTemplate": {
                "Placement": {"Constraints": ["node.id==x"]},
                "ContainerSpec": {"Env": ["A=1"]}, "ForceUpdate": 1,
            },
            "RollbackConfig": {"Parallelism": 1, "Delay": 1_000_000_000},
        });
        assert_eq!(updated.unwrap(), expected);
    }

    #[test]
    fn invalid_values_are_rejected() {
        let global = json!({"Mode": {"Global": {}}});
        assert!(edited("--replicas 2", global).unwrap_err().to_string().contains("not replicated"));
        for flags in ["--args '\"'", "--args 'a\\'"] {
            assert!(edited(flags, spec()).unwrap_err().is::<Usage>(), "{flags}");
        }
        for flags in ["--update-max-failure-ratio nan", "--update-order x", "--update-delay 5"] {
            assert!(edited(flags, spec()).is_err(), "{flags}");
        }
        assert!(edited("--force", json!({"TaskTemplate": 1})).is_err());
    }
}
