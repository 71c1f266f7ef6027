//! Moves a volume, and the others that its tasks need, to another node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use axum::{
    extract::{Path, State},
    response::Response,
};
use mesh_api as api;
use mesh_control::{
    model::{Source, VolumeLock},
    volumes::{MovePlan, copies, home_nodes, move_targets, plan_move, unrecorded_user},
    warnings::listed,
};
use mesh_types::{LockId, NodeId, spec::Labels};
use mesh_volume::Exclude;

use super::{
    lock::{self, Held},
    progress::Progress,
    requests::{Facts, Request, Wanted},
    site::{self, Site, Tasks},
};
use crate::{
    error::ApiError,
    request::{Body, Params},
    shared::{Shared, read, read_stale},
};

/// `POST /mesh/volume/{name}/move`.
pub(crate) async fn relocate(
    State(node_api): State<Shared>,
    Path(name): Path<String>,
    params: Params,
    body: Body,
) -> Result<Response, ApiError> {
    let input: api::VolumeMove = body.parse()?;
    let progress = Progress::new(&params)?;
    site::check_name(&name)?;

    progress.stream(move |progress| Move { node_api, name, input, progress }.run()).await
}

struct Move {
    node_api: Shared,
    name: String,
    input: api::VolumeMove,
    progress: Progress,
}

/// The node that the volumes come from.
struct Origin {
    node: NodeId,
    site: Site,
    /// The labels and the size of each volume to copy.
    volumes: BTreeMap<String, (Labels, u64)>,
    warnings: Vec<String>,
}

/// A node that has passed all checks.
struct Target {
    site: Site,
    lock: VolumeLock,
    /// The volumes in which it has files.
    filled: BTreeSet<String>,
}

impl Origin {
    fn bytes(&self) -> u64 {
        self.volumes.values().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add)
    }
}

impl Move {
    async fn run(self) -> Result<api::VolumeResult, ApiError> {
        let from = self.origin_node().await?;
        let to = site::named_node(&self.node_api, &self.input.node)?;

        if let Some(home) = self.check_records(from, to)? {
            let node = read(&self.node_api, |store| store.node_name(home))?;
            let mut result = api::VolumeResult::new(vec![self.name.clone()], node);
            result.warnings = self.undecided_warnings(&result.volumes, home);
            return Ok(result);
        }

        let (mut origin, mut target) = match to {
            Some(to) => {
                let plan = self.plan(from, to)?;
                let origin = self.check_origin(from, &plan).await?;
                let target = self.check_target(&origin.volumes, origin.bytes(), plan.lock).await?;
                (origin, target)
            }
            None => self.pick_target(from).await?,
        };

        let volumes = lock::volumes_of(&target.lock);
        let mut result = api::VolumeResult::new(volumes, target.site.name.clone());
        result.from.clone_from(&origin.site.name);
        result.bytes = origin.bytes();
        result.services = read(&self.node_api, |store| lock::services_of(store, &target.lock))?;
        result.warnings.clone_from(&origin.warnings);
        if self.input.dry_run {
            return Ok(result);
        }

        let wait = self.progress.wait(Duration::ZERO);
        for site in [&mut origin.site, &mut target.site] {
            site.wait_for_users(&result.volumes, Exclude::All, Tasks::StillRunning, &wait).await?;
        }

        let is_home = read(&self.node_api, |store| home_nodes(store, &self.name).contains(&from))?;
        let outcome = if is_home {
            format!("The services keep the copy on node {}", result.from)
        } else {
            format!("The copy on node {} is unchanged", result.from)
        };

        let new_home = target.lock.node;
        let held = Held::take(&self.node_api, target.lock.clone()).await?;
        let copied = self.copy(held.id, origin, target);
        let (held, (frozen, bytes)) = held.during(copied).await.map_err(|mut error| {
            // Only the commit changes a home.
            error.message = format!("{}. {outcome}", error.message);
            error
        })?;

        // Nothing may write to the old copies while they are still the ones in use.
        held.commit().await?;
        drop(frozen);

        result.bytes = bytes;
        result.warnings.extend(self.undecided_warnings(&result.volumes, new_home));
        Ok(result)
    }

    /// Names the copies that may have the data which the client meant to bring to `home`.
    fn undecided_warnings(&self, volumes: &[String], home: NodeId) -> Vec<String> {
        let warnings = read_stale(&self.node_api, |store| {
            let mut others = copies(store);
            others.retain(|(source, node), copy| {
                let is_moved = volumes.iter().any(|name| name == source.as_str());
                is_moved && copy.is_undecided && *node != home
            });

            Vec::from_iter(others.into_keys().map(|(source, node)| {
                format!(
                    "node {} has another copy of {source}, which may have data that this one \
                     lacks: see `meshctl volume ls --cluster`, and choose with `volume use`",
                    store.node_name(node)
                )
            }))
        });
        warnings.unwrap_or_default()
    }

    async fn origin_node(&self) -> Result<NodeId, ApiError> {
        if let Some(node) = site::named_node(&self.node_api, &self.input.from)? {
            return Ok(node);
        }

        let home = read(&self.node_api, |store| site::only_home(store, &self.name, "--from"))??;
        if let Some(home) = home {
            return Ok(home);
        }

        // Otherwise a volume that no node has would be refused as being on this node already.
        let node = site::only_holder(&self.node_api, &self.name, "--from").await?;
        let mut site = Site::open(&self.node_api, node).await?;
        site.plain(&self.name).await?.ok_or_else(|| site::missing(&self.name, &site.name))?;
        Ok(node)
    }

    /// Refuses a move that would not bring the data that the client means. Returns the target if
    /// the volume is there already, so that a command that was killed can be repeated.
    fn check_records(&self, from: NodeId, to: Option<NodeId>) -> Result<Option<NodeId>, ApiError> {
        let name = &self.name;
        let (homes, recorded) =
            read(&self.node_api, |store| (home_nodes(store, name), copies(store)))?;
        let copy_on = |node: NodeId| recorded.get(&(Source::new(name), node));

        if homes.is_empty() && copy_on(from).is_some() {
            return Err(ApiError::conflict(format!(
                "volume {name} is named after its node by a template, so no task would use it \
                 elsewhere: back it up, and restore it under the name for the other node"
            )));
        }
        let Some(to) = to else { return Ok(None) };

        // The home may well be the empty copy.
        if self.input.from.is_empty() && copy_on(to).is_some_and(|copy| copy.is_undecided) {
            return Err(ApiError::conflict(format!(
                "node {} has one of several copies of volume {name}, which may differ: first \
                 choose one with `meshctl volume use`, or name the one to move with --from",
                self.input.node
            )));
        }

        let has_left = copy_on(from).is_none() && !self.input.overwrite;
        let has_arrived = homes.iter().eq([&to]) && (to == from || has_left);
        Ok(has_arrived.then_some(to))
    }

    /// Refuses a target that the client has not named, if one of its copies is still needed.
    async fn check_spare(&self, target: &mut Target) -> Result<(), ApiError> {
        if !self.input.node.is_empty() {
            return Ok(());
        }

        let lock = &target.lock;
        let node = target.site.name.clone();
        let recorded = read_stale(&self.node_api, copies)?;
        for source in &lock.sources {
            if recorded.contains_key(&(source.clone(), lock.node)) {
                return Err(ApiError::conflict(format!(
                    "the copy of {source} on node {node} is another replica's home, or undecided: \
                     see `meshctl volume ls --cluster`"
                )));
            }
        }

        for volume in &target.filled {
            let service = read_stale(&self.node_api, |store| {
                unrecorded_user(store, lock, volume).map(|it| format!("service {}", it.spec.name))
            })?;
            let container: Option<String> =
                target.site.ask(Request::Container(volume.clone())).await?;

            if let Some(user) = service.or(container.map(|name| format!("container {name}"))) {
                return Err(ApiError::conflict(format!(
                    "{user} may need the files in volume {volume} on node {node}: to \
                     replace them, run `meshctl volume move --overwrite {} {node}`",
                    self.name
                )));
            }
        }
        Ok(())
    }

    fn plan(&self, from: NodeId, to: NodeId) -> Result<MovePlan, ApiError> {
        lock::plan(&self.node_api, |store| plan_move(store, &self.name, from, to))
    }

    /// Takes the first node that passes and has no copy, or else the first that passes.
    async fn pick_target(&self, from: NodeId) -> Result<(Origin, Target), ApiError> {
        let mut plans = Vec::new();
        let mut failures = Vec::new();
        let nodes = read(&self.node_api, |store| move_targets(store, from))?;
        for node in nodes {
            match self.plan(from, node) {
                Ok(plan) => plans.push(plan),
                Err(error) => failures.push(error.message),
            }
        }

        // What moves does not depend on the target.
        let Some(first) = plans.first() else { return Err(self.no_target(failures)) };
        let origin = self.check_origin(from, first).await?;

        let mut with_copy = None;
        for plan in plans {
            let checked = self.check_target(&origin.volumes, origin.bytes(), plan.lock).await;
            match checked {
                Ok(target) if target.filled.is_empty() => return Ok((origin, target)),
                Ok(target) => with_copy = with_copy.or(Some(target)),
                Err(error) => failures.push(error.message),
            }
        }

        let target = with_copy.ok_or_else(|| self.no_target(failures))?;
        Ok((origin, target))
    }

    fn no_target(&self, mut failures: Vec<String>) -> ApiError {
        failures.dedup();
        if failures.is_empty() {
            failures.push("no other node is ready and active: see `meshctl node ls`".to_owned());
        }
        ApiError::conflict(format!(
            "no node can take volume {}: {}",
            self.name,
            failures.join("; ")
        ))
    }

    async fn check_origin(&self, node: NodeId, plan: &MovePlan) -> Result<Origin, ApiError> {
        let mut site = Site::open(&self.node_api, node).await?;
        site.plain(&self.name).await?;

        let mut volumes = BTreeMap::new();
        let mut left_behind = Vec::from_iter(plan.left_behind.iter().map(Source::to_string));
        for name in lock::volumes_of(&plan.lock) {
            let facts: Option<Facts> = site.ask(Request::Inspect(name.clone())).await?;
            let facts = facts.ok_or_else(|| site::missing(&name, &site.name))?;

            if facts.has_options {
                left_behind.push(format!("volume {name} (it has mount options)"));
            } else {
                let bytes: u64 = site.ask(Request::Measure(name.clone())).await?;
                volumes.insert(name, (facts.labels, bytes));
            }
        }

        if !left_behind.is_empty() && !self.input.leave_behind {
            return Err(ApiError::conflict(format!(
                "the tasks of volume {} also write to {} on node {}, which cannot be moved: copy \
                 that yourself if they need it, and add --leave-behind",
                self.name,
                listed(&left_behind),
                site.name
            )));
        }

        let warnings =
            left_behind.iter().map(|data| format!("{data} stays on node {}", site.name)).collect();
        Ok(Origin { node, site, volumes, warnings })
    }

    async fn check_target(
        &self,
        volumes: &BTreeMap<String, (Labels, u64)>,
        bytes: u64,
        lock: VolumeLock,
    ) -> Result<Target, ApiError> {
        let mut site = Site::open(&self.node_api, lock.node).await?;

        let mut filled = BTreeSet::new();
        for name in volumes.keys() {
            let facts = site.plain(name).await?;
            if facts.is_some_and(|facts| !facts.is_empty) {
                filled.insert(name.clone());
            }
        }

        let mut target = Target { site, lock, filled };
        self.check_spare(&mut target).await?;
        if !self.input.overwrite
            && let Some(name) = target.filled.first()
        {
            return Err(ApiError::conflict(format!(
                "node {} already has a copy of volume {name} with files: add --overwrite to \
                 replace them, or choose that copy with `meshctl volume use`",
                target.site.name
            )));
        }
        target.site.check_space(&self.name, bytes).await?;

        // The plan did not know which volumes have mount options.
        target.lock.sources.retain(|source| volumes.contains_key(source.as_str()));
        target.lock.homes.retain(|key| volumes.contains_key(key.source.as_str()));
        Ok(target)
    }

    /// Returns the link that keeps the old copies frozen, and the bytes that were sent.
    async fn copy(
        &self,
        id: LockId,
        mut origin: Origin,
        mut target: Target,
    ) -> Result<(Site, u64), ApiError> {
        let names = lock::volumes_of(&target.lock);
        let wait = lock::wait_for_tasks(&self.node_api, &target.lock, &self.progress).await?;
        for site in [&mut origin.site, &mut target.site] {
            site.wait_for_users(&names, Exclude::All, Tasks::Stopped, &wait).await?;
        }

        // A task may have started on the target between the first check and the lock.
        self.check_spare(&mut target).await?;
        for name in names {
            origin.site.ask::<()>(Request::Freeze(name)).await?;
        }

        let node = origin.node;
        let address = read_stale(&self.node_api, |store| {
            store.nodes.get(&node).map(|node| node.gossip_address())
        })?;
        let address = address.ok_or_else(|| {
            ApiError::not_found(format!("node {} has been removed", origin.site.name))
        })?;

        let mut sent = 0_u64;
        for (name, (_, total)) in &origin.volumes {
            let status =
                format!("copying {name} from {} to {}", origin.site.name, target.site.name);
            let report = |bytes: u64| self.progress.report(&status, bytes, bytes.max(*total));
            report(0);

            let wanted = Wanted { name: name.clone(), lock: id };
            let node_name = origin.site.name.clone();
            target.site.writer.value(Request::Fetch { wanted, node, node_name, address }).await?;
            let bytes: u64 = target.site.reader.value(report).await?;

            self.progress.report(&status, bytes, bytes);
            sent = sent.saturating_add(bytes);
        }

        // No copy on the target is replaced before all volumes have arrived.
        for (name, (labels, _)) in origin.volumes {
            // A picked node was checked only for the files that it had then.
            let is_meant = !self.input.node.is_empty() || target.filled.contains(&name);
            let overwrite = self.input.overwrite && is_meant;
            let install = Request::Install { name, labels, overwrite, lock: Some(id) };
            target.site.ask::<()>(install).await?;
        }
        Ok((origin.site, sent))
    }
}
