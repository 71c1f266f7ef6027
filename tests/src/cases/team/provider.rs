//! Runs npm's `oidc-provider` on the lab's client, and plays a person's browser there.

use std::{
    fs,
    path::Path,
    process::{Child, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::cluster::{Cluster, CommandResult, SOON, eventually};

/// The address of the lab's client.
const HOST: &str = "198.51.100.7";
const ISSUER: &str = "https://198.51.100.7:8443";

/// The provider. Dropping it ends its process, and removes it from the cluster.
pub(super) struct Provider<'a> {
    c: &'a Cluster,
    pub(super) dir: String,
    process: Option<Child>,
}

impl<'a> Provider<'a> {
    /// Starts the provider with a certificate from a private CA. `people` maps names to groups.
    pub(super) fn start(c: &'a Cluster, people: &Value) -> Result<Self> {
        let is_installed = Path::new("login/node_modules").exists();
        ensure!(is_installed, "run `npm ci` in tests/login, as `cargo xtask test` does");

        let dir = c.lab.places().state.join("provider").display().to_string();
        fs::create_dir_all(&dir)?;
        fs::write(format!("{dir}/secret"), "a secret+with&signs\n")?;
        fs::write(format!("{dir}/cluster.pem"), c.meshctl("m1", "swarm ca")?.ok()?)?;

        let request = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256";
        let script = format!(
            "cd {dir} && {request} -subj /CN=ca -keyout ca.key -out ca.pem && {request} \
             -subj /CN=provider -CA ca.pem -CAkey ca.key -keyout key.pem -out cert.pem \
             -addext subjectAltName=IP:{HOST} -addext basicConstraints=CA:FALSE"
        );
        c.on("client", &["sh", "-c", &script])?.ok()?;

        let mut provider = Self { c, dir, process: None };
        provider.set_people(people)?;
        provider.restart_with_new_keys()?;
        Ok(provider)
    }

    pub(super) fn set_people(&self, people: &Value) -> Result<()> {
        Ok(fs::write(format!("{}/people.json", self.dir), people.to_string())?)
    }

    pub(super) fn restart_with_new_keys(&mut self) -> Result<()> {
        self.stop();

        let script = fs::canonicalize("login/provider.js")?.display().to_string();
        let mut command = self.c.lab.exec("client", &["node", &script, ISSUER, &self.dir]);
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        self.process = Some(command.spawn()?);

        eventually("the provider", 3 * SOON, || self.curl("/jwks", &[]).map(drop))
    }

    pub(super) fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Runs `user provider set` with the right settings, which `flags` can override.
    pub(super) fn configure(&self, flags: &str) -> Result<CommandResult> {
        let dir = &self.dir;
        let line = format!(
            "user provider set --issuer {ISSUER} --client-id mesh --ca {dir}/ca.pem \
             --client-secret-file {dir}/secret --scope profile,teams --groups-claim teams {flags}"
        );
        self.c.meshctl("m1", &line)
    }

    /// Enters a code in a fresh browser, and signs in.
    pub(super) fn confirm(&self, person: &str, code: &str) -> Result<()> {
        let cookies = format!("{}/cookies-{code}", self.dir);
        let page = self.curl("/device", &["-c", &cookies])?;
        let (_, rest) =
            page.split_once(r#"name="xsrf" value=""#).context("the page has no form")?;
        let xsrf = rest.split('"').next().unwrap_or_default();

        let form = format!("xsrf={xsrf}&user_code={code}&confirm=yes");
        let header = format!("Person: {person}");
        self.curl("/device", &["-L", "-b", &cookies, "-H", &header, "-d", &form]).map(drop)
    }

    /// An ID token of ann, with these changes to its claims or its `alg`.
    pub(super) fn token(&self, changes: &Value) -> Result<String> {
        self.curl("/sign", &["--fail", "-d", &changes.to_string()])
    }

    fn curl(&self, path: &str, flags: &[&str]) -> Result<String> {
        let ca = format!("{}/ca.pem", self.dir);
        let url = format!("{ISSUER}{path}");

        let mut command: Vec<&str> = vec!["curl", "-sS", "--noproxy", "*", "--cacert", &ca, &url];
        command.extend(flags);
        self.c.on("client", &command)?.ok()
    }
}

impl Drop for Provider<'_> {
    fn drop(&mut self) {
        self.stop();
        let _ = self.c.meshctl("m1", "user provider rm");
        let _ = fs::remove_dir_all(&self.dir);
    }
}
