//! The admin's commands for logins: the provider's settings, and who is logged in.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use mesh_api::{LoginProvider, UserLogin};
use serde_json::Value;

use super::{certificate::read_pem, to_the_second};
use crate::{
    client::{Client, escape},
    flags, input,
    output::{InspectFormat, ListArgs, Table, for_each, natural_key, note, objects, print_line},
};

const PROVIDER: &str = "/mesh/provider";
const LOGINS: &str = "/mesh/logins";
pub(super) const LOGIN_FILTERS: &[&str] = &["user"];
pub(super) const LOGIN_COLUMNS: &[(&str, &str)] =
    &[("NAME", "Name"), ("SUBJECT", "Subject"), ("USER", "User"), ("EXPIRES", "ExpiresAt")];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Try these settings at the provider, and replace all earlier ones with them
    Set(SetArgs),
    /// Show the settings, without the client's secret
    Inspect {
        #[command(flatten)]
        format: InspectFormat,
    },
    /// Remove the provider and end all logins; the groups' users and their stacks stay
    #[command(alias = "remove")]
    Rm,
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// The provider's URL, exactly as its tokens have it
    #[arg(long, value_name = "URL")]
    issuer: String,
    /// The id of this cluster's client at the provider
    #[arg(long, value_name = "ID")]
    client_id: String,
    /// The file with the client's secret, or `-` for standard input; it stays on the managers
    #[arg(long, value_name = "FILE")]
    client_secret_file: Option<PathBuf>,
    /// The provider's CA in PEM, if the managers' systems do not trust it
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// The scopes to request beside openid [default: profile]
    #[arg(long, value_name = "SCOPE,...", value_delimiter = ',')]
    scope: Vec<String>,
    /// The ID token's claim that lists the groups, or a path with dots [default: groups]
    #[arg(long, value_name = "CLAIM")]
    groups_claim: Option<String>,
    /// How long a login lasts, at most 24h [default: 8h]
    #[arg(long, value_name = "DURATION", value_parser = flags::long_duration)]
    cert_expiry: Option<u64>,
    /// What people must present to log in [default: the current one, or else a random one]
    #[arg(long, value_name = "TEXT")]
    invitation: Option<String>,
}

impl Command {
    pub(super) async fn run(self, client: &Client) -> Result<()> {
        match self {
            Self::Set(args) => {
                let settings = args.settings()?;
                client.post_unit(PROVIDER, Some(&settings)).await?;

                let stored: LoginProvider = client.get(PROVIDER).await?;
                if let Some(invitation) = stored.invitation {
                    note(format!("People log in with --invitation {invitation}"));
                }
                print_line(&settings.issuer)
            }
            Self::Inspect { format } => objects(&[client.get::<Value>(PROVIDER).await?], &format),
            Self::Rm => client.delete(PROVIDER).await,
        }
    }
}

impl SetArgs {
    fn settings(self) -> Result<LoginProvider> {
        let mut settings = LoginProvider::default();
        settings.issuer = self.issuer;
        settings.client_id = self.client_id;
        settings.scopes.extend(self.scope);
        settings.groups_claim = self.groups_claim;
        settings.expiry = self.cert_expiry;
        settings.invitation = self.invitation;

        if let Some(file) = &self.client_secret_file {
            settings.client_secret = read_secret(file)?;
        }
        if let Some(file) = &self.ca {
            settings.ca = read_pem(file)?;
        }
        Ok(settings)
    }
}

/// Reads a file, or standard input for `-`, without the whitespace around its text.
pub(super) fn read_secret(file: &Path) -> Result<String> {
    let text = if file == Path::new("-") {
        input::text(io::stdin())
    } else {
        File::open(file).and_then(input::text)
    };
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;

    ensure!(!text.trim().is_empty(), "{} is empty", file.display());
    Ok(text.trim().to_owned())
}

pub(super) async fn list_logins(client: &Client, args: ListArgs) -> Result<()> {
    let query = args.query(LOGIN_FILTERS, std::iter::empty())?;
    let mut logins: Vec<UserLogin> = client.get(&format!("{LOGINS}?{query}")).await?;
    logins.sort_by_key(|login| (natural_key(&login.name), login.subject.clone()));

    if args.ids_only() {
        logins.dedup_by_key(|login| login.subject.clone());
        return logins.iter().try_for_each(|login| print_line(&login.subject));
    }

    let mut table = Table::new(LOGIN_COLUMNS);
    for UserLogin { name, subject, user, expires_at, .. } in logins {
        table.row(vec![name, subject, user, to_the_second(&expires_at)]);
    }
    table.print(&args.format)
}

pub(super) async fn log_out(client: &Client, people: &[String]) -> Result<()> {
    for_each(people, async |person| {
        client.delete(&format!("{LOGINS}/{}", escape(&person))).await?;
        print_line(person)
    })
    .await
}
