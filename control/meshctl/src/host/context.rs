//! The Docker CLI's contexts. `docker` and `meshctl` read the same files, so a renewed certificate
//! takes effect for both.

use std::{fs::DirBuilder, os::unix::fs::DirBuilderExt as _, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::{Host, tls::Credentials};
use crate::{login, private_file, usage::Usage};

/// Docker's reserved context name, which means that no context is selected.
pub(super) const DEFAULT: &str = "default";
/// The name of the file that describes a Docker context. The credentials bundle from `meshctl user`
/// has the same file.
pub(crate) const META: &str = "meta.json";
/// The metadata field that marks a context as created by `meshctl user`.
const USER_FIELD: &str = "MeshUser";

/// The name and the directories of a Docker CLI context, which may not exist on disk yet.
pub(crate) struct Context {
    name: String,
    meta_dir: PathBuf,
    tls_dir: PathBuf,
}

/// Builds the [`META`] file of a context that connects `user` to the manager at `url`.
pub(crate) fn describe(user: &str, url: &str) -> Value {
    json!({
        "Name": user,
        "Metadata": {"Description": format!("mesh user {user}"), USER_FIELD: user},
        "Endpoints": {"docker": {"Host": url, "SkipTLSVerify": false}},
    })
}

/// Returns the daemon's address from a context's parsed [`META`] file.
pub(crate) fn url(meta: &Value) -> Option<&str> {
    meta["Endpoints"]["docker"]["Host"].as_str()
}

impl Context {
    pub(crate) fn named(name: &str) -> Result<Self> {
        let valid = name.len() > 1
            && name != DEFAULT
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.chars().all(|it| it.is_ascii_alphanumeric() || "_.+-".contains(it));
        let rule = "use two or more letters, digits and `_.+-`, other than `default`";
        ensure!(valid, Usage(format!("invalid context name `{name}`: {rule}")));
        let hash = digest(&SHA256, name.as_bytes());
        let id: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let all = login::config_dir()?.join("contexts");
        Ok(Self {
            name: name.to_owned(),
            meta_dir: all.join("meta").join(&id),
            tls_dir: all.join("tls").join(&id).join("docker"),
        })
    }

    /// Returns the context selected by `docker context use`, if `meshctl user` created it. Any
    /// other context probably points to Docker's own engine, and must not redirect meshctl.
    pub(super) fn current() -> Option<Self> {
        let context = Self::named(&login::current_context()?).ok()?;
        context.meta().ok()?["Metadata"][USER_FIELD].is_string().then_some(context)
    }

    pub(crate) fn exists(&self) -> bool {
        self.meta_dir.join(META).exists()
    }

    pub(crate) fn credentials(&self) -> Result<Credentials> {
        Credentials::read(&self.tls_dir)
    }

    pub(crate) fn meta(&self) -> Result<Value> {
        let (name, path) = (&self.name, self.meta_dir.join(META));
        ensure!(self.exists(), "there is no context `{name}`: `meshctl user import` creates one");
        let text =
            crate::input::file(&path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("{} is damaged", path.display()))
    }

    pub(super) fn host(&self) -> Result<Host> {
        let (meta, source) = (self.meta()?, format!("context {}", self.name));
        Host::parse(url(&meta).unwrap_or_default(), &source, || Ok(self.tls_dir.clone()))
    }

    /// Writes the context and its credentials to disk. `meta` must be a JSON object.
    pub(crate) fn save(&self, mut meta: Value, credentials: &Credentials) -> Result<()> {
        meta["Name"] = self.name.as_str().into();
        for dir in [&self.tls_dir, &self.meta_dir] {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
            created.with_context(|| format!("cannot create {}", dir.display()))?;
        }
        for (name, text) in credentials.files() {
            private_file::replace(&self.tls_dir.join(name), text.as_bytes())?;
        }
        // Write `meta.json` last: as soon as it exists, clients treat the context as complete.
        private_file::replace(&self.meta_dir.join(META), meta.to_string().as_bytes())
    }
}
