//! Secrets and configs of this node's tasks. They are fetched before a task is prepared, and stay
//! in memory while the task is assigned, because it may have to restart without a manager.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use mesh_executor::{Executor, TaskFile};
use mesh_types::{
    SecretId, TaskId,
    secret::{SecretContent, SecretKind, SecretRef, Sensitive},
    task::TaskAssignment,
    template::{self, LookupFn, NodeFacts},
};
use parking_lot::Mutex;
use tokio::time::sleep;

/// The delay between requests while the managers cannot answer.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Why a secret or config is unavailable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretError {
    /// It may become available, so the task waits.
    NotYet(String),
    /// The secret's driver returned no value, so the task fails.
    Failed(String),
}

/// Provides secrets and configs.
#[async_trait]
pub trait SecretSource: Send + Sync + fmt::Debug {
    /// Fetches a secret or config that a task of this node refers to. Returns `None` if it was
    /// removed from the cluster.
    ///
    /// # Errors
    /// When the secret or config is unavailable, temporarily or permanently.
    async fn secret(
        &self,
        task: TaskId,
        id: SecretId,
    ) -> Result<Option<SecretContent>, SecretError>;
}

type Contents = BTreeMap<SecretId, SecretContent>;

/// The contents of each task's secret and config files, in the order of the task's spec.
#[derive(Default)]
pub(super) struct SecretCache(Mutex<BTreeMap<TaskId, Vec<Sensitive>>>);

impl SecretCache {
    /// Fetches a task's secrets and configs into the cache. While they are not available yet, it
    /// retries indefinitely and passes the reason to `report`.
    ///
    /// The caller must already have expanded the templates in the task's spec, such as in its
    /// environment variables.
    ///
    /// # Errors
    /// When a secret or config is permanently unavailable, or its template cannot be expanded.
    pub(super) async fn fetch(
        &self,
        source: &dyn SecretSource,
        task: &TaskAssignment,
        node: NodeFacts<'_>,
        report: impl Fn(String),
    ) -> Result<(), String> {
        let references = &task.spec.container.secrets;
        if references.is_empty() || self.0.lock().contains_key(&task.id) {
            return Ok(());
        }
        let (mut contents, mut reported) = (Contents::new(), String::new());
        for SecretRef { id, kind, name, .. } in references {
            while !contents.contains_key(id) {
                match source.secret(task.id, *id).await {
                    Ok(Some(content)) => drop(contents.insert(*id, content)),
                    Ok(None) => return Err(format!("{} {name} was removed", kind.name())),
                    Err(SecretError::Failed(reason)) => {
                        return Err(format!("{} {name}: {reason}", kind.name()));
                    }
                    Err(SecretError::NotYet(reason)) => {
                        if reported != reason {
                            report(format!("waiting for the task's secrets and configs: {reason}"));
                            reported = reason;
                        }
                        sleep(RETRY_DELAY).await;
                    }
                }
            }
        }
        self.store(task.id, expand_templates(task, node, contents)?);
        Ok(())
    }

    /// Reads the secrets and configs back from running tasks after a restart of the daemon.
    pub(super) fn adopt<'a>(
        &self,
        executor: &dyn Executor,
        tasks: impl Iterator<Item = &'a TaskAssignment>,
    ) {
        for TaskAssignment { id: task, spec, .. } in tasks {
            let count = spec.container.secrets.len();
            if count == 0 {
                continue;
            }
            match executor.given(*task, count) {
                Ok(files) => self.store(*task, files),
                Err(error) => {
                    tracing::info!(%task, %error, "cannot read back secrets and configs");
                }
            }
        }
    }

    /// Stores the contents of a task's files. Tasks with equal contents share the memory.
    fn store(&self, task: TaskId, mut files: Vec<Sensitive>) {
        let mut cached = self.0.lock();
        for data in &mut files {
            if let Some(same) = cached.values().flatten().find(|other| *other == data) {
                *data = same.clone();
            }
        }
        cached.insert(task, files);
    }

    /// The files of a task.
    pub(super) fn files(&self, task: &TaskAssignment) -> Result<Vec<TaskFile>, String> {
        let wanted = &task.spec.container.secrets;
        let cached = self.0.lock().get(&task.id).cloned().unwrap_or_default();
        if cached.len() != wanted.len() {
            return Err("this node did not receive the task's secrets and configs".to_owned());
        }
        let file = |(wanted, data): (&SecretRef, Sensitive)| {
            let SecretRef { uid, gid, mode, .. } = *wanted;
            TaskFile { path: wanted.path().into(), uid, gid, mode, data }
        };
        Ok(wanted.iter().zip(cached).map(file).collect())
    }

    /// Drops a task's secrets and configs.
    pub(super) fn forget(&self, task: TaskId) {
        self.0.lock().remove(&task);
    }
}

/// Returns the contents of a task's files, with templates expanded.
fn expand_templates(
    task: &TaskAssignment,
    node: NodeFacts<'_>,
    contents: Contents,
) -> Result<Vec<Sensitive>, String> {
    let contents = Arc::new(contents);
    let file = |reference: &SecretRef| {
        let describe =
            |reason: &str| format!("{} {}: {reason}", reference.kind.name(), reference.name);
        let content = contents
            .get(&reference.id)
            .ok_or_else(|| describe("this node did not receive the value"))?;
        if !content.template {
            return Ok(content.data.clone());
        }
        let text = std::str::from_utf8(content.data.bytes());
        let text = text.map_err(|_| describe("a template must be UTF-8 text"))?;
        let lookup = template_lookup(
            task,
            &contents,
            (reference.kind == SecretKind::Config).then_some(text),
        );
        let expanded = template::expand_secret(text, task, node, &lookup);
        Ok(expanded.map_err(|reason| describe(&reason))?.into_bytes().into())
    };
    task.spec.container.secrets.iter().map(file).collect()
}

/// Builds the function with which a template looks up environment variables, secrets and configs.
/// As in Swarm, a secret or config is named by its *target*: its file name in the service.
///
/// Anybody may read the error of a failed lookup, and a target that the template computes could be
/// a secret's value. So the error quotes the target only if it appears literally in `public`.
///
/// `public` is the template's text if the template is a config. It is `None` for a secret, because
/// text quoted from a secret's template could be mistaken for the secret's value.
fn template_lookup(
    task: &TaskAssignment,
    contents: &Arc<Contents>,
    public: Option<&str>,
) -> LookupFn {
    let (spec, contents) = (task.spec.clone(), Arc::clone(contents));
    let public = public.unwrap_or_default().to_owned();
    Arc::new(move |function, key| {
        if function == "env" {
            let mut variables = spec.env.iter().filter_map(|entry| entry.split_once('='));
            let found = variables.find(|(name, _)| *name == key);
            return Ok(found.map(|(_, value)| value.to_owned()).unwrap_or_default());
        }
        let mut references = spec.container.secrets.iter();
        let found = references
            .find(|reference| reference.kind.name() == function && reference.target == key);
        let content = found.and_then(|found| contents.get(&found.id));
        let target = || {
            let is_literal = public.contains(&format!("{function} \"{key}\""));
            if is_literal {
                format!("target {key}")
            } else {
                "the target that the template names".to_owned()
            }
        };
        let content =
            content.ok_or_else(|| format!("the service has no {function} with {}", target()))?;
        let text = std::str::from_utf8(content.data.bytes());
        text.map(str::to_owned)
            .map_err(|_| format!("the {function} with {} is not UTF-8 text", target()))
    })
}

#[cfg(test)]
mod tests {
    use mesh_types::{fixtures::assignment, spec::TaskSpec};

    use super::*;

    /// A fake source of secrets and configs. `None` means that no manager answers.
    #[derive(Debug, Default)]
    struct FakeSource(Mutex<Option<Vec<SecretContent>>>);

    impl FakeSource {
        fn set(&self, contents: Option<Vec<SecretContent>>) {
            *self.0.lock() = contents;
        }
    }

    #[async_trait]
    impl SecretSource for FakeSource {
        async fn secret(
            &self,
            _: TaskId,
            id: SecretId,
        ) -> Result<Option<SecretContent>, SecretError> {
            let contents = self.0.lock().clone();
            let contents = contents.ok_or(SecretError::NotYet("no manager answers".into()))?;
            Ok(contents.into_iter().find(|content| content.id == id))
        }
    }

    fn content(number: u128, data: &str, template: bool) -> SecretContent {
        let data = data.as_bytes().to_vec().into();
        SecretContent { id: SecretId::from_bits(number), data, template }
    }

    fn task(number: u128, targets: &[(SecretKind, &str)]) -> TaskAssignment {
        let mut spec = TaskSpec { env: vec!["A=b=c".into()], ..TaskSpec::default() };
        let secrets = targets.iter().zip(1..).map(|((kind, target), number)| SecretRef {
            kind: *kind,
            id: SecretId::from_bits(number),
            name: format!("p{number}"),
            target: (*target).to_owned(),
            uid: 5,
            gid: 6,
            mode: 0o400,
        });
        spec.container.secrets = secrets.collect();
        assignment(number, spec)
    }

    const NODE: NodeFacts<'_> = NodeFacts { hostname: "w1", architecture: "x86_64" };

    #[tokio::test]
    async fn secrets_are_awaited_and_held_until_the_task_is_gone() {
        let task = task(1, &[(SecretKind::Secret, "key"), (SecretKind::Config, "/etc/site")]);
        let (secrets, source, reported) =
            (SecretCache::default(), FakeSource::default(), Mutex::new(vec![]));
        let fetch = secrets.fetch(&source, &task, NODE, |reason| reported.lock().push(reason));
        tokio::pin!(fetch);
        let early = tokio::time::timeout(RETRY_DELAY / 10, &mut fetch).await;
        assert!(early.is_err(), "the fetch must wait for a manager");
        let template = "{{secret \"key\"}}@{{.Node.Hostname}} {{env \"A\"}}{{env \"B\"}}";
        source.set(Some(vec![content(1, "k", false), content(2, template, true)]));
        fetch.await.unwrap();
        let reason = "waiting for the task's secrets and configs: no manager answers";
        assert_eq!(*reported.lock(), [reason]);
        let files = secrets.files(&task).unwrap();
        let actual: Vec<_> =
            files.iter().map(|file| (file.path.to_str().unwrap(), file.data.bytes())).collect();
        let expected: [(&str, &[u8]); 2] = [("/run/secrets/key", b"k"), ("/etc/site", b"k@w1 b=c")];
        assert_eq!(actual, expected);
        assert_eq!((files[0].uid, files[0].gid, files[0].mode), (5, 6, 0o400));

        // With no manager reachable, a restart of the task must get its secrets from the cache.
        source.set(None);
        secrets.fetch(&source, &task, NODE, |_| ()).await.unwrap();
        secrets.forget(task.id);
        let missing = secrets.files(&task).unwrap_err();
        assert_eq!(missing, "this node did not receive the task's secrets and configs");
    }

    #[tokio::test]
    async fn permanent_failures_are_reported() {
        let template = || vec![content(1, "{{secret \"hunter2\"}}", true)];
        for (kind, contents, expected) in [
            (SecretKind::Config, template(), "no secret with target hunter2"),
            (SecretKind::Secret, template(), "no secret with the target that the template names"),
            (SecretKind::Config, Vec::new(), "config p1 was removed"),
        ] {
            let task = task(1, &[(kind, "site")]);
            let (secrets, source) =
                (SecretCache::default(), FakeSource(Mutex::new(Some(contents))));
            let error = secrets.fetch(&source, &task, NODE, |_| ()).await.unwrap_err();
            let prefix = format!("{} p1", kind.name());
            assert!(error.starts_with(&prefix) && error.contains(expected), "{error}");
            assert!(kind == SecretKind::Config || !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn no_error_quotes_a_secrets_value() {
        let task = task(1, &[(SecretKind::Secret, "key"), (SecretKind::Config, "site")]);
        for text in [
            "{{secret (secret \"key\")}}",
            "{{secret \"key\" | config}}",
            "{{slice \"abc\" (secret \"key\")}}",
            "{{lt 1 (secret \"key\")}}",
            "{{(secret \"key\").Field}}",
        ] {
            let contents = [content(1, "hunter2", false), content(2, text, true)];
            let reason = expand_templates(&task, NODE, contents.map(|item| (item.id, item)).into())
                .unwrap_err();
            assert!(
                reason.starts_with("config p2") && !reason.contains("hunter2"),
                "{text}: {reason}"
            );
        }
    }

    #[tokio::test]
    async fn tasks_share_the_memory_of_equal_secrets() {
        let (secrets, source) = (SecretCache::default(), FakeSource::default());
        let address_of = async |number| {
            let task = task(number, &[(SecretKind::Secret, "key")]);
            source.set(Some(vec![content(1, "k", false)]));
            secrets.fetch(&source, &task, NODE, |_| ()).await.unwrap();
            secrets.files(&task).unwrap()[0].data.bytes().as_ptr()
        };
        assert_eq!(address_of(1).await, address_of(2).await);
    }
}
