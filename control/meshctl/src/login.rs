//! `meshctl login` and `logout`. Credentials are stored as the Docker CLI stores them: in its
//! `config.json`, or with a credential helper.

mod config;
mod helper;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    env,
    io::{self, IsTerminal as _},
    path::PathBuf,
};

use anyhow::{Context, Result, bail, ensure};
use base64::{Engine as _, prelude::BASE64_URL_SAFE};
use clap::Args;
use mesh_credentials::{Credentials, address};
use mesh_types::error_chain;
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use serde_json::{Value, json};

use self::config::Config;
use crate::{
    client::Client,
    output::{note, print_line, prompt, warning},
    usage::Usage,
};

/// The key for docker.io in `config.json`.
const DOCKER_IO: &str = "https://index.docker.io/v1/";
/// CI systems put logins into this variable, in the format of `config.json`. They come first.
const LOGINS_VARIABLE: &str = "DOCKER_AUTH_CONFIG";

#[derive(Debug, Args)]
pub(crate) struct LoginArgs {
    /// The user name; you are prompted if it is omitted
    #[arg(short, long, value_name = "NAME")]
    username: Option<String>,
    /// The password or token; other users of this machine can see it, so prefer --password-stdin
    #[arg(short, long, value_name = "PASSWORD", conflicts_with = "password_stdin")]
    password: Option<String>,
    /// Read the password from standard input
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// The registry's host [default: docker.io]
    server: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct LogoutArgs {
    /// The registry's host [default: docker.io]
    server: Option<String>,
}

/// Returns a login in the API's format.
fn request(login: &Credentials, server: &str) -> Value {
    let mut json = login.to_json();
    json["serveraddress"] = json!(server);
    json
}

/// Refuses a login without its password or token, which would replace a service's working one.
fn complete(login: Credentials, source: &str) -> Result<Option<Credentials>> {
    if login == Credentials::Anonymous {
        return Ok(None);
    }

    ensure!(login.has_secret(), "{source} has a user name, but no password or token");
    Ok(Some(login))
}

/// The logins for several images, for a command that must read all before it changes anything.
#[derive(Default)]
pub(crate) struct Logins {
    /// The header for each registry.
    headers: BTreeMap<String, String>,
}

impl Logins {
    pub(crate) fn read<'a>(images: impl IntoIterator<Item = &'a str>) -> Result<Self> {
        let mut headers = BTreeMap::new();
        for image in images {
            if let Entry::Vacant(entry) = headers.entry(key(registry(image))) {
                entry.insert(header(image)?);
            }
        }

        Ok(Self { headers })
    }

    /// Returns a client that sends the login for one of the images.
    pub(crate) fn client(&self, client: &Client, image: &str) -> Client {
        match self.headers.get(&key(registry(image))) {
            Some(header) => client.with_credentials(header.clone()),
            None => client.clone(),
        }
    }
}

/// Returns the Docker CLI's configuration directory.
pub(crate) fn config_dir() -> Result<PathBuf> {
    let home = || Some(PathBuf::from(env::var_os("HOME")?).join(".docker"));
    let dir = env::var_os("DOCKER_CONFIG").filter(|dir| !dir.is_empty());
    dir.map(PathBuf::from).or_else(home).context("neither HOME nor DOCKER_CONFIG is set")
}

/// The context that `docker context use` has chosen.
pub(crate) fn current_context() -> Option<String> {
    match Config::read() {
        Ok(config) => config.current_context().map(str::to_owned),
        Err(error) => {
            let reason = error_chain(&error);
            warning(format!(
                "the current context is unknown, so meshctl uses the default: {reason}"
            ));
            None
        }
    }
}

/// Returns a registry's key in `config.json`.
fn key(server: Option<&str>) -> String {
    match address::host(server.unwrap_or_default()) {
        address::DOCKER_IO => DOCKER_IO.to_owned(),
        host => host.to_owned(),
    }
}

/// The registry that an image's name begins with, if any.
fn registry(image: &str) -> Option<&str> {
    address::split_host(image).map(|(host, _)| host)
}

/// Returns the `X-Registry-Auth` header for an image. It is empty if the user has no login for the
/// image's registry, because an empty object makes older daemons erase a service's stored login.
pub(crate) fn header(image: &str) -> Result<String> {
    let server = key(registry(image));
    let login = find(&server).with_context(|| format!("cannot read the login for {server}"))?;

    let json = login.map(|login| request(&login, &server).to_string());
    Ok(BASE64_URL_SAFE.encode(json.unwrap_or_default()))
}

fn find(server: &str) -> Result<Option<Credentials>> {
    let variable = env::var_os(LOGINS_VARIABLE).unwrap_or_default();
    let given = config::parse(variable.as_encoded_bytes())
        .and_then(|content| config::stored_login(&content, server))
        .with_context(|| format!("the variable {LOGINS_VARIABLE} is damaged"))?;

    match given {
        Some(login) => Ok(Some(login)),
        None => Config::read()?.login(server),
    }
}

/// `meshctl login`.
pub(crate) async fn login(client: &Client, args: LoginArgs) -> Result<()> {
    let server = key(args.server.as_deref());
    let user = match args.username {
        Some(user) => user,
        None => prompt_line("Username: ", true)?,
    };
    let secret = match args.password {
        Some(password) => {
            warning("other users of this machine can see --password: use --password-stdin");
            password
        }
        None if args.password_stdin => {
            let text = crate::input::text(io::stdin()).context("cannot read the password")?;
            text.trim_end_matches(['\r', '\n']).to_owned()
        }
        None => prompt_line("Password: ", false)?,
    };
    if user.is_empty() || secret.is_empty() {
        bail!(Usage("a user name and a password are required".to_owned()));
    }

    let login = Credentials::password(&user, &secret);
    let response: Value = client.post("/auth", Some(&request(&login, &server))).await?;

    let mut config = Config::read()?;
    match config.helper(&server)? {
        Some(helper) => helper.store(&server, &user, &secret)?,
        None => {
            config.insert(&server, &user, &secret);
            config.write()?;
            note(format!("The password is stored unencrypted in {}.", config.path.display()));
        }
    }

    print_line(response["Status"].as_str().unwrap_or("Login Succeeded"))
}

/// `meshctl logout`.
pub(crate) fn logout(args: &LogoutArgs) -> Result<()> {
    let server = key(args.server.as_deref());
    let mut config = Config::read()?;
    let mut removed = false;

    if config.remove(&server) {
        config.write()?;
        removed = true;
    }

    // Helpers differ in how they fail to erase a login that they lack, so ask for it first.
    let failed = || format!("cannot log out of {server}");
    if let Some(helper) = config.helper(&server)?
        && helper.get(&server).with_context(failed)? != Credentials::Anonymous
    {
        helper.erase(&server).with_context(failed)?;
        removed = true;
    }

    let text = if removed { "Removing login credentials for" } else { "Not logged in to" };
    print_line(format!("{text} {server}"))
}

/// Prompts on the terminal and reads a line. The input is echoed only if `echo` is true.
pub(crate) fn prompt_line(question: &str, echo: bool) -> Result<String> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        bail!(Usage(
            "cannot prompt without a terminal: use --username and --password-stdin".into()
        ));
    }
    prompt(question);
    let original = tcgetattr(&stdin).context("cannot read the terminal's settings")?;
    if !echo {
        let mut hidden = original.clone();
        hidden.local_flags.remove(LocalFlags::ECHO);
        tcsetattr(&stdin, SetArg::TCSANOW, &hidden).context("cannot hide the password")?;
    }
    let mut line = String::new();
    let read = stdin.read_line(&mut line);
    if !echo {
        prompt("\n");
        tcsetattr(&stdin, SetArg::TCSANOW, &original).context("cannot reset the terminal")?;
    }
    read.context("cannot read the answer")?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registries_have_dockers_keys() {
        assert_eq!(key(registry("nginx")), DOCKER_IO);
        assert_eq!(key(registry("me/nginx")), DOCKER_IO);
        assert_eq!(key(Some("docker.io")), DOCKER_IO);
        assert_eq!(key(registry("a.test:5000/b/c:1")), "a.test:5000");
        assert_eq!(key(Some("https://a.test/v2/")), "a.test");
        assert_eq!(registry("localhost/a"), Some("localhost"));
        assert_eq!(key(registry("MyUser/app")), "MyUser", "the daemon would send the login there");
    }
}
