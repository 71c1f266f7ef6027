//! `meshctl stack deploy`: brings the cluster in line with the Compose files. Objects that are up
//! to date are left alone, so repeating a failed deployment resumes it.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use mesh_api::{
    ConfigReference, Network, NetworkCreated, Secret, SecretCreated, SecretReference, SecretSpec,
    Service, ServiceCreated, ServiceSpec,
};
use mesh_types::whole;
use serde_json::Value;

use super::{
    FileArgs, IMAGE, access,
    compare::{differences, fixed_setting},
    name, of_stack,
    order::{Dependency, Step, order},
    prune::prune,
    services_of,
    spec::{Stack, stack},
    unnamed,
};
use crate::{
    client::{Client, escape, is_missing},
    flags::duration,
    login, network, old_daemon,
    output::{print_line, warning},
    secret::Kind,
    service::{
        progress::{self, Goal, fetch_view},
        resolved, same_image, spec_of,
    },
    warnings::Printer,
};

#[derive(Debug, Args)]
pub(crate) struct DeployArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Remove the services of the stack that the files do not have
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    images: ImageArgs,
    /// Send the login of `meshctl login` to the nodes, for their pulls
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
    /// Its name, the first part of its objects' names
    #[arg(value_parser = name)]
    stack: String,
}

/// When registries are asked which image a name means now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Resolve {
    /// At each deployment
    Always,
    /// When the image's name has changed since the last deployment
    Changed,
    /// Each node resolves the tag itself
    Never,
}

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct ImageArgs {
    /// When to ask the registry for an image's digest
    #[arg(long, value_enum, default_value = "always", value_name = "WHEN")]
    resolve_image: Resolve,
}

pub(super) async fn run(client: &Client, args: DeployArgs) -> Result<()> {
    let mut file = args.files.load()?;
    access::keep_allowed(client, &mut file).await?;
    let (wanted, steps) = (stack(&args.stack, &file)?, order(&file)?);
    let switches = unnamed::switches(client, &args.stack, &file, &wanted.services).await?;
    if !switches.is_empty() {
        bail!("stack {} was not deployed: {}", args.stack, switches.join("; "));
    }
    let keys = wanted.services.iter().flat_map(|spec| spec.labels.keys());
    let setting = old_daemon::label(keys).or(old_daemon::networks(&wanted.networks));
    old_daemon::check(client, setting).await?;
    for network in &wanted.external {
        external(client, network).await?;
    }
    let mut made = Vec::new();
    let names = match apply_all(client, &args, wanted, &steps, &mut made).await {
        Ok(names) => names,
        Err(err) if made.is_empty() => return Err(err),
        // The error comes first, so the message starts the same way as when nothing was changed.
        Err(err) => bail!(
            "{}; done until then: {}; deploy again, and it goes on from there",
            whole(&err),
            made.join(", ")
        ),
    };
    if args.detach {
        return Ok(());
    }
    progress::wait_for_all(client, names, args.quiet).await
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
            "the external network {name} is not there: make it with `meshctl network create {name}`"
        ),
        Err(err) => Err(err),
    }
}

/// Looks up the ids of the external secrets and configs. A missing one must be detected before
/// anything changes.
async fn external_secrets_and_configs(client: &Client, wanted: &Stack) -> Result<Ids> {
    let mut ids = Ids::new();
    for container in wanted.services.iter().flat_map(|spec| &spec.task_template.container_spec) {
        let secrets = container.secrets.iter().map(|used| (Kind::Secret, &used.secret_name));
        let configs = container.configs.iter().map(|used| (Kind::Config, &used.config_name));
        for (kind, name) in secrets.chain(configs) {
            let own = match kind {
                Kind::Secret => &wanted.secrets,
                Kind::Config => &wanted.configs,
            };
            if !own.iter().any(|own| own.name == *name) {
                id_of(client, kind, name, &mut ids).await?;
            }
        }
    }
    Ok(ids)
}

/// Applies all changes and records each in `made`. Returns the services to wait for.
async fn apply_all(
    client: &Client,
    args: &DeployArgs,
    wanted: Stack,
    steps: &[Step],
    made: &mut Vec<String>,
) -> Result<Vec<(String, Goal)>> {
    let mut ids = external_secrets_and_configs(client, &wanted).await?;
    // Do this before anything is removed: a secret or config whose file has changed aborts the
    // deployment.
    for (kind, payloads) in [(Kind::Secret, &wanted.secrets), (Kind::Config, &wanted.configs)] {
        for payload in payloads {
            let id = create_or_update(client, kind, payload, made).await?;
            ids.insert((kind.word(), payload.name.clone()), id);
        }
    }
    let mut there = services_of(client, &args.stack).await?;
    if args.prune {
        let (kept, surplus): (Vec<Service>, Vec<Service>) =
            there.into_iter().partition(|service| {
                wanted.services.iter().any(|spec| service.spec["Name"] == *spec.name)
            });
        prune(client, &args.stack, &surplus, made).await?;
        there = kept;
    }
    let networks: Vec<Network> = client.get(&of_stack("/networks", &args.stack)?).await?;
    // The daemon repeats a network's warning for each service that joins it.
    let mut warnings = Printer::default();
    for network in &wanted.networks {
        if let Some(there) = networks.iter().find(|there| there.name == network.name) {
            fixed_setting(there, network).into_iter().for_each(warning);
            continue;
        }
        print_line(format!("Creating network {}", network.name))?;
        let created = client.post::<NetworkCreated>("/networks/create", Some(network)).await;
        let created = named("network", &network.name, created)?;
        if !created.warning.is_empty() {
            warnings.print([created.warning]);
        }
        made.push(format!("network {}", network.name));
    }
    let networks = network::overlays(client).await?;
    let (mut waited, mut goals) = (Vec::new(), BTreeMap::new());
    let mut specs: BTreeMap<_, _> =
        wanted.services.into_iter().map(|spec| (spec.name.clone(), spec)).collect();
    for (service, dependencies) in steps {
        let name = format!("{}_{service}", args.stack);
        let mut spec = specs.remove(&name).with_context(|| format!("{name} has no spec"))?;
        for dependency in dependencies {
            let goal = goals.get(&dependency.service).copied().unwrap_or(Goal::Update);
            wait_for(client, args, &name, dependency, goal).await?;
        }
        fill_in_ids(client, &mut spec, &mut ids).await?;
        let before = there.iter().find(|service| service.spec["Name"] == *spec.name);
        let (id, changed) = match before {
            Some(before) => {
                update(client, args, spec, before, &networks, made, &mut warnings).await?
            }
            None => (create(client, args, spec, made, &mut warnings).await?, true),
        };
        // If an earlier rollback led to the spec in the file, this deployment has not failed.
        let status = before.and_then(|before| before.update_status.as_ref());
        let rolled_back = status.is_some_and(|status| status.state.starts_with("rollback"));
        let goal = if rolled_back && !changed { Goal::Rollback } else { Goal::Update };
        goals.insert(service, goal);
        if changed || !args.detach && !runs(client, &id).await? {
            waited.push((name, goal));
        }
    }
    Ok(waited)
}

/// Holds a service back until one of its dependencies meets its condition.
async fn wait_for(
    client: &Client,
    args: &DeployArgs,
    dependent: &str,
    Dependency { service, condition, required }: &Dependency,
    goal: Goal,
) -> Result<()> {
    let service = format!("{}_{service}", args.stack);
    print_line(format!("Service {dependent} waits until {service} is {condition}"))?;
    let timeout = Duration::from_nanos(args.dependency_timeout);
    let met =
        progress::wait_for_state(client, &service, goal, condition.state(), timeout, args.quiet);
    let Err(err) = met.await else { return Ok(()) };
    let why = format!("{service} is not {condition}: {}", whole(&err));
    if *required {
        bail!("service {dependent} was not deployed: {why}; see `meshctl service ps {service}`");
    }
    warning(why);
    Ok(())
}

/// Whether all the tasks that should run are running.
async fn runs(client: &Client, id: &str) -> Result<bool> {
    let service: Service = client.get(&format!("/services/{id}")).await?;
    Ok(fetch_view(client, &service, false).await?.converged())
}

/// Prefixes an error with the kind and name of its object.
fn named<T>(what: &str, name: &str, result: Result<T>) -> Result<T> {
    match result {
        Ok(value) => Ok(value),
        Err(err) => bail!("{what} {name}: {}", whole(&err)),
    }
}

/// Creates a secret or config, or updates the existing one. Returns its id.
async fn create_or_update(
    client: &Client,
    kind: Kind,
    wanted: &SecretSpec,
    made: &mut Vec<String>,
) -> Result<String> {
    let (what, name) = (kind.word(), &wanted.name);
    let path = format!("{}/{}", kind.path(), escape(name));
    match client.get::<Secret>(&path).await {
        Ok(there) => {
            // The API never returns a secret's content, so the daemon compares it during the
            // update.
            if there.spec.data.is_some() && there.spec == *wanted {
                return Ok(there.id);
            }
            let update =
                format!("{}/{}/update?version={}", kind.path(), there.id, there.version.index);
            match client.post_unit(&update, Some(wanted)).await {
                Err(err)
                    if crate::client::cause_of(&err) == Some(mesh_api::ErrorCause::Immutable) =>
                {
                    bail!(
                        "{what} {name}: its file has changed, or its driver or template_driver, \
                         and the stored object is immutable ({}): give it another name with \
                         `name:`",
                        whole(&err)
                    )
                }
                result => named(what, name, result)?,
            }
            Ok(there.id)
        }
        Err(err) if is_missing(&err) => {
            print_line(format!("Creating {what} {name}"))?;
            let path = format!("{}/create", kind.path());
            let created = client.post::<SecretCreated>(&path, Some(wanted)).await;
            let created = named(what, name, created)?;
            made.push(format!("{what} {name}"));
            Ok(created.id)
        }
        Err(err) => Err(err),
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
    let key = (kind.word(), name.to_owned());
    if let Some(id) = ids.get(&key) {
        return Ok(id.clone());
    }
    let found = client.get::<Secret>(&format!("{}/{}", kind.path(), escape(name))).await?;
    ids.insert(key, found.id.clone());
    Ok(found.id)
}

/// Pins the image to a digest, if `--resolve-image` asks for that. The deployed image is kept if
/// the name is unchanged and the registry was not asked or did not answer.
pub(super) async fn pin(
    client: &Client,
    images: ImageArgs,
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
) {
    let same = before.filter(|before| {
        let names = before.labels.get(IMAGE).zip(spec.labels.get(IMAGE));
        names.is_some_and(|(old, new)| same_image(old, new))
    });
    let asks = match images.resolve_image {
        Resolve::Always => true,
        Resolve::Changed => same.is_none(),
        Resolve::Never => false,
    };
    let Some(container) = &mut spec.task_template.container_spec else { return };
    let mut platforms = Vec::new();
    if asks {
        (container.image, platforms) = resolved(client, &container.image).await;
    }
    if let Some(before) = same.filter(|_| !container.image.contains('@'))
        && let Some(known) = &before.task_template.container_spec
    {
        container.image.clone_from(&known.image);
        platforms = before.task_template.placement.clone().unwrap_or_default().platforms;
    }
    // The stock CLI shortens names. Another spelling is no reason to update a service.
    if let Some(known) = before.and_then(|before| before.task_template.container_spec.as_ref())
        && same_image(&known.image, &container.image)
    {
        container.image.clone_from(&known.image);
    }
    spec.task_template.placement.get_or_insert_default().platforms = platforms;
}

/// Returns a client that sends the credentials for the service's image, if `--with-registry-auth`
/// was given.
fn sender(client: &Client, args: &DeployArgs, spec: &ServiceSpec) -> Result<Client> {
    let image = spec.task_template.container_spec.as_ref().map(|container| &container.image[..]);
    Ok(match image.filter(|_| args.with_registry_auth) {
        Some(image) => client.with_credentials(login::header(image)?),
        None => client.clone(),
    })
}

async fn create(
    client: &Client,
    args: &DeployArgs,
    mut spec: ServiceSpec,
    made: &mut Vec<String>,
    warnings: &mut Printer,
) -> Result<String> {
    print_line(format!("Creating service {}", spec.name))?;
    pin(client, args.images, &mut spec, None).await;
    let sender = sender(client, args, &spec)?;
    let created = sender.post::<ServiceCreated>("/services/create", Some(&spec)).await;
    let created = named("service", &spec.name, created)?;
    warnings.print(created.warnings.into_iter().flatten());
    made.push(format!("service {}", spec.name));
    Ok(created.id)
}

/// Updates a service if needed. Returns its id and whether an update was sent.
async fn update(
    client: &Client,
    args: &DeployArgs,
    mut spec: ServiceSpec,
    service: &Service,
    networks: &[Network],
    made: &mut Vec<String>,
    warnings: &mut Printer,
) -> Result<(String, bool)> {
    let before = spec_of(service)?;
    pin(client, args.images, &mut spec, Some(&before)).await;
    spec.task_template.force_update = before.task_template.force_update;
    let state = service.update_status.as_ref().map_or("", |status| &status.state);
    // A paused update or rollback is retried.
    let over = !["paused", "rollback_paused"].contains(&state);
    // Any update runs an unscheduled job again, so force an update only if the job failed.
    let unscheduled = service.job_status.as_ref().filter(|run| run.next_execution.is_empty());
    let again = unscheduled.map_or(args.with_registry_auth, |run| {
        run.failed_tasks > 0 && run.failed_tasks + run.completed_tasks == run.total_tasks
    });
    if over && !again && differences(&before, &spec, networks)?.is_empty() {
        print_line(format!("Service {} is up to date", spec.name))?;
        return Ok((service.id.clone(), false));
    }
    print_line(format!("Updating service {} (id: {})", spec.name, service.id))?;
    let sender = sender(client, args, &spec)?;
    let path = format!("/services/{}", service.id);
    let wanted = serde_json::to_value(&spec)?;
    let replace = |spec: &mut Value| {
        spec.clone_from(&wanted);
        Ok(())
    };
    let updated = sender.modify("/services", &path, "", replace).await;
    let (id, answer) = named("service", &spec.name, updated)?;
    let texts = answer["Warnings"].as_array().into_iter().flatten();
    warnings.print(texts.filter_map(Value::as_str).map(str::to_owned));
    made.push(format!("service {}", spec.name));
    Ok((id, true))
}
