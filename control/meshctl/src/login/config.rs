//! The Docker CLI's `config.json`, read as that CLI reads it.

use std::{env, fs, io, path::PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use mesh_credentials::{
    Credentials,
    address::{entries, is_for},
    json::{field, member, text},
};
use mesh_types::error_chain;
use serde_json::{Value, json};

use super::{complete, config_dir, helper::Helper};

const AUTHS: &str = "auths";

pub(super) struct Config {
    pub(super) path: PathBuf,
    /// An object. It keeps the settings that only the Docker CLI knows.
    content: Value,
}

impl Config {
    pub(super) fn read() -> Result<Self> {
        // A systemd unit has no HOME, and the Docker CLI then takes the account's home too.
        let of_account = || env::home_dir().map(|home| home.join(".docker"));
        let path = config_dir().or_else(|error| of_account().ok_or(error))?.join("config.json");

        let bytes = match crate::input::file(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
        };

        let content = parse(&bytes).with_context(|| format!("{} is damaged", path.display()))?;
        Ok(Self { path, content })
    }

    /// Replaces the file atomically. Only the owner can read the new file.
    pub(super) fn write(&self) -> Result<()> {
        let write = || -> io::Result<()> {
            self.path.parent().map_or(Ok(()), fs::create_dir_all)?;
            // The file may be a symlink, so replace its target.
            let target = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
            let temporary = target.with_added_extension(std::process::id().to_string());
            let bytes = serde_json::to_vec_pretty(&self.content)?;
            mesh_files::Replacement::of(&target).via(temporary).mode(0o600).write(&bytes)
        };
        write().with_context(|| format!("cannot write {}", self.path.display()))
    }

    pub(super) fn current_context(&self) -> Option<&str> {
        field(&self.content, "currentContext")?.as_str()
    }

    /// Returns the credential helper that is configured for a registry, if any.
    pub(super) fn helper(&self, server: &str) -> Result<Option<Helper>> {
        let own = field(&self.content, "credHelpers").and_then(|all| all.get(server));
        let name = match own {
            Some(name) => name.as_str().context("a value of `credHelpers` is not a string")?,
            None => text(&self.content, "credsStore")?,
        };

        Ok((!name.is_empty()).then(|| Helper::named(name)))
    }

    pub(super) fn login(&self, server: &str) -> Result<Option<Credentials>> {
        let read = || match self.helper(server)? {
            Some(helper) => complete(helper.get(server)?, &helper.program),
            None => stored_login(&self.content, server),
        };

        let path = self.path.display();
        read().map_err(|error| anyhow!("{}: repair that, or edit {path}", error_chain(&error)))
    }

    pub(super) fn insert(&mut self, server: &str, user: &str, password: &str) {
        let auth = BASE64_STANDARD.encode(format!("{user}:{password}"));
        let auths = self.auths_key();

        self.content[auths][server] = json!({"auth": auth});
    }

    /// Removes a registry's entries under all of their keys. Returns whether there were any.
    pub(super) fn remove(&mut self, server: &str) -> bool {
        let auths = self.auths_key();
        let Some(Value::Object(all)) = self.content.get_mut(auths) else { return false };

        let before = all.len();
        all.retain(|address, _| !is_for(address, server));
        all.len() < before
    }

    fn auths_key(&self) -> String {
        member(&self.content, AUTHS).map_or(AUTHS, |(key, _)| key).to_owned()
    }
}

/// Parses the file. An empty one has no settings.
pub(super) fn parse(bytes: &[u8]) -> Result<Value> {
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    if bytes.trim_ascii().is_empty() {
        return Ok(json!({}));
    }

    let content: Value = serde_json::from_slice(bytes).context("it is not JSON in UTF-8")?;
    ensure!(content.is_object(), "it is not a JSON object");
    for name in [AUTHS, "credHelpers"] {
        ensure!(field(&content, name).is_none_or(Value::is_object), "`{name}` is not an object");
    }

    Ok(content)
}

/// A registry's login among the `auths` of a parsed file.
pub(super) fn stored_login(content: &Value, server: &str) -> Result<Option<Credentials>> {
    let Some(Value::Object(all)) = field(content, AUTHS) else { return Ok(None) };

    for entry in entries(all, server) {
        let login = Credentials::from_config_entry(entry)?;
        if let Some(login) = complete(login, "its entry in `auths`")? {
            return Ok(Some(login));
        }
    }

    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::login::request;

    fn config(text: &str) -> Result<Config> {
        Ok(Config { path: PathBuf::new(), content: parse(text.as_bytes())? })
    }

    /// The fields that are sent for a.test.
    fn sent(text: &str) -> Result<Option<Value>> {
        Ok(config(text)?.login("a.test")?.map(|login| request(&login, "a.test")))
    }

    #[test]
    fn logins_are_read_as_the_stock_cli_reads_them() {
        let password = json!({"username": "me", "password": "w:rd", "serveraddress": "a.test"});
        for text in [
            r#"{"auths": {"a.test": {"auth": "bWU6dzpyZA=="}}}"#,
            r#"{"auths": {"a.test": {"auth": "bWU6dz\npyZA==\n", "username": "other"}}}"#,
            r#"{"auths": {"https://a.test/v2/": {"username": "me", "password": "w:rd"}}}"#,
            r#"{"auths": {"a.test": {"auth": "bWU6dzpyZA=="}, "a.test/b": {"auth": "YTpi"}}}"#,
            r#"{"auths": {"a.test": {"auth": "bWU6dzpyZA=="}, "b.test": {"auth": "?"}}}"#,
            r#"{"Auths": {"a.test": {"Auth": null, "Username": "me", "Password": "w:rd"}}}"#,
            "\u{feff}{\"auths\":\r\n{\"a.test\": {\"auth\": \"bWU6dzpyZA==\"}}}\r\n",
        ] {
            assert_eq!(sent(text).unwrap().as_ref(), Some(&password), "{text}");
        }

        for name in ["identitytoken", "registrytoken"] {
            let text = json!({"auths": {"a.test": {"auth": "bWU6", name: "t"}}}).to_string();
            assert_eq!(sent(&text).unwrap(), Some(json!({name: "t", "serveraddress": "a.test"})));
        }

        for text in [
            "",
            "\r\n",
            r#"{"auths": null, "credsStore": ""}"#,
            r#"{"auths": {"a.test": {}, "a.test:5000": {"auth": "YTpi"}}}"#,
            r#"{"credsStore": "absent", "credHelpers": {"a.test": ""}}"#,
        ] {
            assert_eq!(sent(text).unwrap(), None, "{text}");
        }
    }

    #[test]
    fn what_cannot_be_read_is_an_error_without_the_secret() {
        for text in [
            r#"{"auths": {"a.test": {"auth": "hunter2"#,
            r#""hunter2""#,
            r#"{"auths": ["hunter2"]}"#,
            r#"{"auths": {"a.test": "hunter2"}}"#,
            r#"{"auths": {"a.test": {"auth": "me:hunter2"}}}"#,
            r#"{"auths": {"a.test": {"auth": "aHVudGVyMg=="}}}"#,
            r#"{"auths": {"a.test": {"username": "me", "password": 1234}}}"#,
            r#"{"auths": {"a.test": {"username": "me"}}}"#,
            r#"{"auths": {"a.test": {"auth": "bWU6"}}}"#,
            r#"{"credsStore": true}"#,
            r#"{"credHelpers": {"a.test": 1}}"#,
        ] {
            let error = sent(text).expect_err(text);
            assert!(!format!("{error:#}").contains("hunter2"), "{error:#}");
        }
    }

    #[test]
    fn a_registry_is_found_and_removed_under_each_of_its_keys() {
        let text = r#"{"credsStore": "x", "credHelpers": {"a.test": "y"},
            "Auths": {"https://a.test/v2/": {}, "b.test": {}}}"#;
        let mut config = config(text).unwrap();
        assert_eq!(config.helper("a.test").unwrap().unwrap().program, "docker-credential-y");
        assert_eq!(config.helper("b.test").unwrap().unwrap().program, "docker-credential-x");

        config.insert("a.test", "me", "word");
        assert!(config.remove("a.test"));
        assert_eq!(config.content["Auths"], json!({"b.test": {}}));
    }
}
