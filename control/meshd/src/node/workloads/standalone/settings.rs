//! The requests that change a container's name, limits or networks, even while it runs. A change
//! that fails is undone. Callers must not cancel these futures.

use std::sync::Arc;

use mesh_local::{
    Container, Spec,
    networks::{NetworkError, NetworkRequest},
};
use mesh_types::{TaskId, task::TaskState};

use super::{Edit, Slot, Standalone, error::ContainerError};

/// The position of `bridge` among a container's networks, if it has a link to `target` there.
fn join_with_link(spec: &Spec, target: &str) -> Option<usize> {
    spec.networking.joins.iter().position(|join| {
        join.network == "bridge" && join.links.iter().any(|link| link.container == target)
    })
}

impl Standalone {
    pub(super) async fn rename_container(
        &self,
        slot: &Slot,
        name: &str,
    ) -> Result<(), ContainerError> {
        let mut edit = slot.edit_settled().await?;
        let id = edit.draft.id;
        let new = self.index.lock().names.reserve(Some(name), id)?;
        let old = std::mem::replace(&mut edit.draft.name, new.clone());
        let renamed = self.commit_with_leases(&mut edit).await;
        self.index.lock().names.release(if renamed.is_ok() { &old } else { &new }, id);
        renamed?;

        self.executor().renamed(&edit.draft.assignment()).await;
        self.emit(&edit.draft, "rename", [("oldName", format!("/{old}"))]);

        // Two containers that link to each other may be renamed at once.
        drop(edit);
        let owners = Vec::from_iter(self.index.lock().slots.values().cloned());
        for owner in owners {
            if let Err(error) = self.rename_links(&owner, &old, &new).await {
                tracing::warn!(task = %owner.get().id, %error, "cannot rename a link's target");
            }
        }
        Ok(())
    }

    /// As in Docker, a link follows its target on the network `bridge`, and a name elsewhere.
    async fn rename_links(&self, owner: &Slot, old: &str, new: &str) -> Result<(), ContainerError> {
        if join_with_link(&owner.get().spec, old).is_none() {
            return Ok(());
        }

        let mut edit = owner.edit_settled().await?;
        let Some(index) = join_with_link(&edit.draft.spec, old) else { return Ok(()) };

        for link in &mut Arc::make_mut(&mut edit.draft.spec).networking.joins[index].links {
            if link.container == old {
                new.clone_into(&mut link.container);
            }
        }
        self.commit_with_leases(&mut edit).await?;

        self.engine.update_links(&edit.draft.assignment());
        Ok(())
    }

    /// Changes a container's limits and restart policy.
    pub(super) async fn update_container<E: From<ContainerError>>(
        &self,
        slot: &Slot,
        change: impl FnOnce(&mut Spec) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut edit = slot.edit_settled().await?;
        change(Arc::make_mut(&mut edit.draft.spec))?;
        edit.draft.review_restart();
        let updated = match self.executor().update(&edit.draft.assignment()).await {
            Ok(()) => self.save(&edit).await,
            Err(error) => Err(error.into()),
        };
        if updated.is_err()
            && let Err(error) = self.executor().update(&slot.get().assignment()).await
        {
            tracing::warn!(task = %edit.draft.id, %error, "cannot restore a container's limits");
        }
        updated?;
        self.publish(&edit);
        self.emit(&edit.draft, "update", []);
        Ok(())
    }

    /// Applies `change` to a container's network settings. If the container is running, its address
    /// leases are requested again, even if the settings stay the same.
    pub(super) async fn rewire(
        &self,
        id: TaskId,
        change: impl FnOnce(&mut NetworkRequest) -> Result<(), NetworkError> + Send,
    ) -> Result<(), ContainerError> {
        let slot = self.slot(id)?;
        let mut edit = slot.edit_settled().await?;
        change(&mut Arc::make_mut(&mut edit.draft.spec).networking)?;
        self.commit_with_leases(&mut edit).await
    }

    /// Saves and publishes an edited container, with the leases that its name and its networks
    /// require.
    async fn commit_with_leases(&self, edit: &mut Edit<'_>) -> Result<(), ContainerError> {
        if !edit.draft.state.phase.is_active() {
            self.save(edit).await?;
            self.publish(edit);
            // Leases that are kept for a restart would override the new settings.
            if self.networks.kept().contains(&edit.draft.id) {
                self.networks.release(edit.draft.id).await;
            }
            return Ok(());
        }
        let before = edit.slot.get();
        edit.draft.leased = self.lease(&edit.draft).await?;
        let Err(error) = self.plug(edit, &before).await else { return Ok(()) };
        // Roll back. The edit may have released the old leases, and another container may have
        // taken them since, so request them again.
        let leased = self.lease(&before).await.unwrap_or_else(|error| {
            tracing::warn!(task = %before.id, %error, "cannot restore a container's networks");
            edit.draft.leased.clone()
        });
        edit.draft = Container { leased, ..Container::clone(&before) };
        self.save_or_retry(edit).await;
        self.publish(edit);
        Err(error)
    }

    async fn plug(&self, edit: &Edit<'_>, before: &Container) -> Result<(), ContainerError> {
        self.save(edit).await?;
        self.publish(edit);
        let task = edit.draft.assignment();
        // Wait for the agent to attach the container's new interfaces, except in two cases.
        // Unchanged leases need no new interfaces, and the agent does not attach a container that
        // is stopping.
        if task.leases == before.leased.leases || task.desired != TaskState::Running {
            return Ok(());
        }
        let attached = self.engine.agent().wait_attached(task.id, &task.leases).await;
        attached.map_err(ContainerError::NotAttached)
    }
}
