//! The part of Docker's `config.v2.json` that log collectors read to label a task's output.
//!
//! It has neither the environment nor the command, which often hold passwords.

use jiff::Timestamp;
use mesh_types::{spec::Labels, task::TaskAssignment};
use serde_json::json;

use super::{Runtimes, blocking};
use crate::{TaskMetadata, docker_paths::LOGS, log_links, log_server};

impl Runtimes {
    /// Writes the file, if collectors can see the task's output. The task runs without it too.
    pub(super) async fn write_log_config(&self, task: &TaskAssignment) {
        let id = task.id.container_id();
        let labels = log_server::labels(task, self.image_labels(task).await);

        // Scripts take the first match of `"Image":"`, so `Config` comes first, as in Docker.
        // Some fail if there is no list `Env`.
        let mut config = json!({
            "Config": {
                "Env": [],
                "Image": log_server::image_name(task),
                "Labels": labels,
                "Tty": task.spec.container.tty,
            },
            "ID": id,
            "Image": self.images.id(task).unwrap_or_default(),
            "LogPath": format!("{LOGS}/{id}/{id}-json.log"),
            "Name": format!("/{}", task.name),
        });

        let dir = self.dir(task.id);
        let written = blocking(move || {
            let Some(metadata) = TaskMetadata::read(&dir)? else { return Ok(()) };
            let Some(links) = &metadata.spec.log_links else { return Ok(()) };

            // The file must precede the first output, so it has the time when the run was prepared.
            let prepared_at = Timestamp::from_millisecond(metadata.created_ms.cast_signed());
            config["State"] = json!({"StartedAt": prepared_at.unwrap_or_default().to_string()});
            config["Config"]["Hostname"] = json!(metadata.spec.hostname);

            // Fluent Bit discards a line that has no end.
            log_links::write_config(links, &format!("{config}\n"))
        });

        if let Err(error) = written.await {
            tracing::warn!(task = %task.id, %error, "cannot describe a task to log collectors");
        }
    }

    async fn image_labels(&self, task: &TaskAssignment) -> Labels {
        let image = self.images.find(task).await.ok();
        let labels = image.and_then(|image| image.config.config().as_ref()?.labels().clone());
        labels.into_iter().flatten().collect()
    }
}
