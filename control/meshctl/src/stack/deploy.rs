//! `meshctl stack deploy`: brings the cluster in line with the Compose files. Objects that are up
//! to date are left alone, so repeating a failed deployment resumes it.

use std::{collections::BTreeMap, fmt, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use mesh_api::{
    ConfigReference, Network, NetworkCreated, Secret, SecretReference, Service, ServiceSpec,
};
use mesh_types::error_chain;
use serde_json::Value;

use super::{
    FileArgs, access,
    compare::{differences, fixed_setting},
    depends_on::{Step, order, wait_for},
    deployed::{services_of, with_stack_filter},
    empty_name, fixed_vips, name,
    prune::prune,
    resolve_image::{ImageArgs, Images, pin},
    spec::{Stack, stack},
    versions::{Usage, Versions},
};
use crate::{
    client::{Client, escape, is_final, is_missing},
    flags::duration,
    network,
    output::{print_line, warning},
    secret::Kind,
    service::{
        progress,
        release::{Goal, Release, Update, failed_update, inspect},
        spec_of,
        view::{fetch_canary, fetch_view},
    },
    warnings::Printer,
};

#[derive(Debug, Args)]
pub(crate) struct DeployArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Remove the stack's services that the files no longer define
    #[arg(long)]
    prune: bool,
    /// Store each changed secret or config as a new version, and remove the versions that no
    /// rollback needs
    #[arg(long)]
    rotate: bool,
    #[command(flatten)]
    images: ImageArgs,
    /// Send your registry credentials (see `meshctl login`) to the nodes, so they can pull the
    /// images
    #[arg(long)]
    with_registry_auth: bool,
    /// Do not wait for the tasks to converge
    #[arg(short, long)]
    detach: bool,
    /// How long a service waits for each entry of its `depends_on`
    #[arg(long, default_value = "10m", value_parser = duration, value_name = "DURATION")]
    dependency_timeout: u64,
    /// Do not show progress
    #[arg(short, long)]
    quiet: bool,
    /// The stack's name, which prefixes its objects' names
    #[arg(value_parser = name)]
    stack: String,
}

pub(super) async fn run(client: &Client, args: DeployArgs) -> Result<()> {
    let mut file = args.files.load()?;
    access::retain_allowed(client, &mut file).await?;
    let (mut desired, steps) = (stack(&args.stack, &file)?, order(&file)?);
    let existing = services_of(client, &args.stack).await?;
    desired.fixed_vips.retain_usable(&mut desired.services, &existing);
    for network in &mut desired.networks {
        desired.fixed_vips.reserve(network, &desired.services);
    }
    let switches = empty_name::switches(client, &args.stack, &file, &desired.services).await?;
    if !switches.is_empty() {
        bail!("stack {} was not deployed: {}", args.stack, switches.join("; "));
    }
    for network in &desired.external {
        external(client, network).await?;
    }
    let mut applied = Vec::new();
    let releases = match apply_all(client, &args, (desired, existing), &steps, &mut applied).await {
        Ok(releases) => releases,
        Err(err) if applied.is_empty() => return Err(err),
        // Put the list of applied changes after the error, so that the message begins the same
        // whether or not anything was applied.
        Err(err) => {
            bail!(
                "{}; applied so far: {}; deploy again to resume",
                error_chain(&err),
                applied.join(", ")
            )
        }
    };
    if args.detach {
        return Ok(());
    }
    progress::wait_for_all(client, releases, args.quiet).await
}

/// Checks that an external network exists and is cluster-wide.
async fn external(client: &Client, name: &str) -> Result<()> {
    match client.get::<Network>(&format!("/networks/{}", escape(name))).await {
        Ok(network) if network.scope == "swarm" => Ok(()),
        Ok(_) if network::overlays(client).await?.iter().any(|it| it.name == name) => Ok(()),
        Ok(_) => {
            bail!("the external network {name} is local to one node: create an overlay network")
        }
        Err(err) if is_missing(&err) => bail!(
            "the external network {name} does not exist: create it with `meshctl network create \
             {name}`"
        ),
        Err(err) => Err(err),
    }
}

/// Looks up the ids of the external secrets and configs. A missing one must be detected before
/// anything changes.
async fn external_secrets_and_configs(client: &Client, desired: &Stack) -> Result<Ids> {
    let mut ids = Ids::new();
    for container in desired.services.iter().flat_map(|spec| &spec.task_template.container_spec) {
        let secrets = container.secrets.iter().map(|used| (Kind::Secret, &used.secret_name));
        let configs = container.configs.iter().map(|used| (Kind::Config, &used.config_name));
        for (kind, name) in secrets.chain(configs) {
            let defined = match kind {
                Kind::Secret => &desired.secrets,
                Kind::Config => &desired.configs,
            };
            if !defined.iter().any(|defined| defined.name == *name) {
                id_of(client, kind, name, &mut ids).await?;
            }
        }
    }
    Ok(ids)
}

/// Applies all changes and records each in `applied`. Returns the services to wait for.
async fn apply_all(
    client: &Client,
    args: &DeployArgs,
    (mut desired, mut existing): (Stack, Vec<Service>),
    steps: &[Step],
    applied: &mut Vec<String>,
) -> Result<Vec<Release>> {
    let images = Images::new(args.images, &desired.services, args.with_registry_auth)?;
    let mut ids = external_secrets_and_configs(client, &desired).await?;
    let before_rotation = if args.rotate {
        Some(Usage::of_stack(client, &args.stack, &existing).await?)
    } else {
        None
    };

    // Apply secrets and configs before pruning services. A secret or config is immutable, so new
    // content may abort the deployment. That must happen before any service is removed.
    let mut in_use = Vec::new();
    for (kind, definitions) in [(Kind::Secret, &desired.secrets), (Kind::Config, &desired.configs)]
    {
        for definition in definitions {
            let versions = Versions::of(client, kind, definition).await?;
            let found = versions.apply(client, (args.rotate, &existing), applied).await;
            let (name, id) = with_object_name(kind.as_str(), &definition.name, found)?;
            versions.select(&name, &mut desired.services);
            ids.insert((kind.as_str(), name.clone()), id);
            in_use.push((versions, name));
        }
    }
    if args.prune {
        existing = prune(client, &args.stack, existing, &desired.services, applied).await?;
    }
    let networks: Vec<Network> = client.get(&with_stack_filter("/networks", &args.stack)?).await?;
    // `Printer` drops duplicates, because the daemon repeats a network's warning for each service
    // that joins the network.
    let mut warnings = Printer::default();
    for network in &desired.networks {
        if let Some(existing) = networks.iter().find(|existing| existing.name == network.name) {
            fixed_setting(existing, network).into_iter().for_each(warning);
            continue;
        }
        print_line(format!("Creating network {}", network.name))?;
        let created = client.post::<NetworkCreated>("/networks/create", Some(network)).await;
        let created = with_object_name("network", &network.name, created)?;
        if !created.warning.is_empty() {
            warnings.print([created.warning]);
        }
        applied.push(format!("network {}", network.name));
    }
    let networks = network::overlays(client).await?;
    let mut to_wait_for = Vec::new();
    let mut releases: BTreeMap<&String, Release> = BTreeMap::new();
    let mut specs: BTreeMap<_, _> =
        desired.services.into_iter().map(|spec| (spec.name.clone(), spec)).collect();
    let timeout = Duration::from_nanos(args.dependency_timeout);
    for (service, dependencies) in steps {
        let name = format!("{}_{service}", args.stack);
        let mut spec = specs.remove(&name).with_context(|| format!("{name} has no spec"))?;
        fill_in_ids(client, &mut spec, &mut ids).await?;
        let previous = existing.iter().find(|service| service.spec["Name"] == *spec.name);

        for dependency in dependencies {
            let release = releases.get_mut(&dependency.service);
            let release =
                release.with_context(|| format!("{} is not deployed", dependency.service))?;
            // Only a canary makes the comparison matter, and it may ask a registry.
            let is_changing = fetch_canary(client, release.service()).await?.is_none()
                || would_change(client, &images, &spec, previous, &networks).await?;
            wait_for(client, &name, is_changing, dependency, release, timeout, args.quiet).await?;
        }

        let mut send = async |spec| match previous {
            Some(previous) => {
                update(client, &images, spec, previous, &networks, applied, &mut warnings).await
            }
            None => create(client, &images, spec, applied, &mut warnings).await.map(Some),
        };
        let plain = desired.fixed_vips.fallback(&spec);
        let response = match (send(spec).await, plain) {
            (Err(refusal), Some(plain)) if refusal.is::<Refusal>() => {
                send(plain).await.inspect(|_| fixed_vips::warn(&name, &refusal.to_string()))?
            }
            (sent, _) => sent?,
        };

        let changed = response.is_some();
        let mut release = match previous {
            Some(previous) if !changed => unchanged_release(previous),
            _ => {
                Release::written(client, &name, &response.unwrap_or_default(), Goal::Update).await?
            }
        };
        if changed || !args.detach && !is_at_rest(client, &mut release).await? {
            to_wait_for.push(service);
        }
        releases.insert(service, release);
    }
    if let Some(before) = before_rotation {
        let after = Usage::of_cluster(client).await?;
        for (versions, current) in in_use {
            versions.remove_unused(client, &current, &before, &after).await?;
        }
    }
    Ok(to_wait_for.into_iter().filter_map(|service| releases.remove(service)).collect())
}

/// A service that already matches the files may show a rollback from before this deployment, which
/// is no failure of it.
fn unchanged_release(service: &Service) -> Release {
    let status = service.update_status.as_ref();
    let is_rolled_back = status.is_some_and(|status| status.state.starts_with("rollback"));
    Release::of(service.clone(), if is_rolled_back { Goal::Rollback } else { Goal::Update })
}

/// Whether an unchanged service needs no wait. An earlier deployment's update may still fail.
async fn is_at_rest(client: &Client, release: &mut Release) -> Result<bool> {
    // The wait reports a failure, after the other services are deployed.
    let Ok((service, update)) = release.poll(client).await else { return Ok(false) };
    let view = fetch_view(client, &service, false).await?;

    let has_restarted = release.restarts.recent(&service, &view).is_some();
    Ok(update != Update::InProgress && view.converged() && !has_restarted)
}

/// Whether a spec is that of a new service, or differs from the deployed one.
async fn would_change(
    client: &Client,
    images: &Images,
    spec: &ServiceSpec,
    deployed: Option<&Service>,
    networks: &[Network],
) -> Result<bool> {
    let Some(deployed) = deployed else { return Ok(true) };
    let previous = spec_of(deployed)?;

    let mut spec = spec.clone();
    pin(client, images, &mut spec, Some(&previous)).await;
    spec.task_template.force_update = previous.task_template.force_update;
    Ok(!differences(&previous, &spec, networks)?.is_empty())
}

/// A request that the daemon has refused, and would refuse again.
#[derive(Debug)]
struct Refusal(String);

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Prefixes an error with the kind and name of its object.
fn with_object_name<T>(noun: &str, name: &str, result: Result<T>) -> Result<T> {
    match result {
        Ok(value) => Ok(value),
        Err(err) => {
            let message = format!("{noun} {name}: {}", error_chain(&err));
            Err(if is_final(&err) { anyhow!(Refusal(message)) } else { anyhow!(message) })
        }
    }
}

type Ids = BTreeMap<(&'static str, String), String>;

/// Fills in the ids of the secrets and configs that a service refers to by name.
pub(super) async fn fill_in_ids(
    client: &Client,
    spec: &mut ServiceSpec,
    ids: &mut Ids,
) -> Result<()> {
    let Some(container) = &mut spec.task_template.container_spec else { return Ok(()) };
    for SecretReference { secret_name, secret_id, .. } in &mut container.secrets {
        *secret_id = id_of(client, Kind::Secret, secret_name, ids).await?;
    }
    for ConfigReference { config_name, config_id, .. } in &mut container.configs {
        *config_id = id_of(client, Kind::Config, config_name, ids).await?;
    }
    Ok(())
}

async fn id_of(client: &Client, kind: Kind, name: &str, ids: &mut Ids) -> Result<String> {
    let key = (kind.as_str(), name.to_owned());
    if let Some(id) = ids.get(&key) {
        return Ok(id.clone());
    }
    let found = client.get::<Secret>(&format!("{}/{}", kind.path(), escape(name))).await?;
    ids.insert(key, found.id.clone());
    Ok(found.id)
}

async fn create(
    client: &Client,
    images: &Images,
    mut spec: ServiceSpec,
    applied: &mut Vec<String>,
    warnings: &mut Printer,
) -> Result<Value> {
    print_line(format!("Creating service {}", spec.name))?;
    pin(client, images, &mut spec, None).await;
    let sender = images.sender(client, &spec);
    let created = sender.post::<Value>("/services/create", Some(&spec)).await;
    let created = with_object_name("service", &spec.name, created)?;
    warnings.print(warnings_in(&created));
    applied.push(format!("service {}", spec.name));
    Ok(created)
}

/// Updates a service if needed. Returns the daemon's response if an update was sent.
async fn update(
    client: &Client,
    images: &Images,
    mut spec: ServiceSpec,
    service: &Service,
    networks: &[Network],
    applied: &mut Vec<String>,
    warnings: &mut Printer,
) -> Result<Option<Value>> {
    let previous = spec_of(service)?;
    pin(client, images, &mut spec, Some(&previous)).await;
    spec.task_template.force_update = previous.task_template.force_update;
    let state = service.update_status.as_ref().map_or("", |status| &status.state);
    // If an update or rollback is paused, send even an unchanged spec, to retry it. After a failed
    // update, that accepts the version that runs, so that later waits succeed.
    let has_failed = failed_update(&inspect(client, &service.id).await?).is_some();
    let is_sound = !["paused", "rollback_paused"].contains(&state) && !has_failed;
    // Decide whether the spec must be sent even if it is unchanged. Normally it must with
    // `--with-registry-auth`, to deliver the credentials. But any update reruns a job that has no
    // schedule, so such a job's spec is resent only if its last run failed.
    let unscheduled = service.job_status.as_ref().filter(|run| run.next_execution.is_empty());
    let must_resend = unscheduled.map_or(images.sends_logins, |run| {
        run.failed_tasks > 0 && run.failed_tasks + run.completed_tasks == run.total_tasks
    });
    if is_sound && !must_resend && differences(&previous, &spec, networks)?.is_empty() {
        print_line(format!("Service {} is up to date", spec.name))?;
        return Ok(None);
    }
    print_line(format!("Updating service {} (id: {})", spec.name, service.id))?;
    let sender = images.sender(client, &spec);
    let path = format!("/services/{}", service.id);

    // A change of scale alone would not accept the version that runs, but its file does.
    let scaled = ServiceSpec { mode: spec.mode.clone(), ..previous.clone() };
    if has_failed && previous.mode != spec.mode && differences(&scaled, &spec, networks)?.is_empty()
    {
        let accepted = sender.modify("/services", &path, "", |_: &mut Value| Ok(())).await;
        with_object_name("service", &spec.name, accepted)?;
    }

    let desired = serde_json::to_value(&spec)?;
    let replace = |spec: &mut Value| {
        spec.clone_from(&desired);
        Ok(())
    };
    let updated = sender.modify("/services", &path, "", replace).await;
    let (_, response) = with_object_name("service", &spec.name, updated)?;
    warnings.print(warnings_in(&response));
    applied.push(format!("service {}", spec.name));
    Ok(Some(response))
}

fn warnings_in(response: &Value) -> impl Iterator<Item = String> {
    let texts = response["Warnings"].as_array().into_iter().flatten();
    texts.filter_map(Value::as_str).map(str::to_owned)
}
