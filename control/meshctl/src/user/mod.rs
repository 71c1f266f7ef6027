//! `meshctl user`: manages the users of the remote API.

mod bundle;
mod certificate;
mod confine;
mod issue;
mod login;
mod provider;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use jiff::Timestamp;
use mesh_api::{GroupUser, User, UserCreate, UserSpec};
use serde_json::Value;

pub(crate) use self::certificate::renew_if_due;
use self::{confine::ConfineArgs, issue::BundleArgs};
use crate::{
    client::{Client, escape},
    inspect::inspect_all,
    output::{
        Format, InspectFormat, ListArgs, Table, fields, for_each, natural_key, note, objects,
        print_line,
    },
};

const USERS: &str = "/mesh/users";
const GROUPS: &str = "/mesh/groups";
const ROLES: [&str; 3] = ["viewer", "deployer", "admin"];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a user, and write a bundle with its certificate
    Create {
        /// The user's role
        #[arg(long, value_parser = ROLES)]
        role: String,
        /// Limit a deployer to this stack (may be repeated)
        #[arg(long)]
        stack: Vec<String>,
        /// Grant a deployer a permission beyond its role (may be repeated)
        #[arg(long, value_name = "GRANT")]
        allow: Vec<String>,
        /// Write no bundle: the members of this group at the provider log in as the user
        #[arg(long, conflicts_with_all = ["output", "csr", "addr", "cert_expiry"])]
        group: Option<String>,
        #[command(flatten)]
        bundle: BundleArgs,
        /// The name of the new user
        name: String,
    },
    /// List users
    #[command(alias = "list", after_help = fields(FILTERS, &[FIELDS]))]
    Ls(ListArgs),
    /// Show details of users
    Inspect {
        /// Names or ids [default: the current user]
        users: Vec<String>,
        #[command(flatten)]
        format: InspectFormat,
    },
    /// Change a user's permissions, and close the user's open connections
    Update(UpdateArgs),
    /// Show or change what a deployer's stacks may use, where they run, and whom they talk to
    Confine(ConfineArgs),
    /// Issue another bundle for a user: for a second machine, or to replace a lost or expired one
    Issue {
        /// Revoke all other certificates of the user
        #[arg(long)]
        revoke: bool,
        #[command(flatten)]
        bundle: BundleArgs,
        /// Name or id
        user: String,
    },
    /// Remove users and end their connections; their stacks keep running
    #[command(alias = "remove")]
    Rm {
        /// Names or ids
        #[arg(required = true)]
        users: Vec<String>,
    },
    #[command(flatten)]
    Offline(certificate::Offline),
    /// Renew your certificate, if half its lifetime is over or the cluster has a new root
    Renew,
    /// Manage the OpenID Connect provider through which people log in
    #[command(subcommand)]
    Provider(provider::Command),
    /// List the people who are logged in through the provider
    #[command(after_help = fields(provider::LOGIN_FILTERS, &[provider::LOGIN_COLUMNS]))]
    Logins(ListArgs),
    /// End people's logins and their connections, as an admin
    Logout {
        /// Subjects or names, from `user logins`
        #[arg(required = true)]
        people: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct UpdateArgs {
    /// The new role; a user that stops being a deployer loses its stacks and grants
    #[arg(long, value_parser = ROLES)]
    role: Option<String>,
    /// Assign a stack to a deployer (may be repeated)
    #[arg(long, value_name = "STACK")]
    stack_add: Vec<String>,
    /// Unassign a stack (may be repeated)
    #[arg(long, value_name = "STACK")]
    stack_rm: Vec<String>,
    /// Grant a deployer a permission beyond its role (may be repeated)
    #[arg(long, value_name = "GRANT")]
    allow_add: Vec<String>,
    /// Revoke a grant (may be repeated)
    #[arg(long, value_name = "GRANT")]
    allow_rm: Vec<String>,
    /// Name or id
    user: String,
}

const FIELDS: &[(&str, &str)] = &[
    ("NAME", "Name"),
    ("ROLE", "Role"),
    ("STACKS", "Stacks"),
    ("OWNS", "OwnedStacks"),
    ("GRANTS", "Grants"),
    ("EXPIRES", "ExpiresAt"),
    ("GROUP", "Group"),
    ("ID", "ID"),
];
const FILTERS: &[&str] = &["name", "role"];

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    let path = |user: &str| format!("{USERS}/{}", escape(user));
    match command {
        Command::Create { role, stack, allow, group, bundle, name } => {
            let [stacks, grants] = [stack, allow].map(BTreeSet::from_iter);
            let is_deployer = role == "deployer";
            let spec = UserSpec { role, stacks, grants };
            if let Some(group) = group {
                map_group(client, &name, group, spec).await?;
            } else {
                let create = async |certificate| {
                    client
                        .post(USERS, Some(&UserCreate { name: name.clone(), spec, certificate }))
                        .await
                };
                bundle.write(client, &name, create).await?;
            }
            if is_deployer {
                note(
                    "Its tasks may run on managers, which hold all secrets. To prevent that, run:",
                );
                note(format!("    meshctl user confine --constraint-add node.role==worker {name}"));
            }
            Ok(())
        }
        Command::Ls(args) => {
            let query = args.query(FILTERS, std::iter::empty())?;
            let users = list(client, &query).await?;
            if args.ids_only() {
                return users.iter().try_for_each(|user| print_line(&user.name));
            }
            table(client, users).await?.print(&args.format)
        }
        Command::Inspect { users, format } if users.is_empty() => {
            objects(&[client.get::<Value>("/mesh/self").await?], &format)
        }
        Command::Inspect { users, format } => {
            let (found, failed) = inspect_all(client, &users, |it| format!("{USERS}/{it}")).await;
            objects(&found, &format)?;
            failed
        }
        Command::Update(args) => {
            let edit = |spec: &mut Value| {
                *spec = serde_json::to_value(args.apply(serde_json::from_value(spec.take())?)?)?;
                Ok(())
            };
            client.modify(USERS, &path(&args.user), "", edit).await?;
            print_line(&args.user)
        }
        Command::Confine(args) => {
            let user = args.user.as_deref().map_or("/mesh/self".to_owned(), path);
            args.run(client, &format!("{user}/confinement")).await
        }
        Command::Issue { revoke, bundle, user } => {
            let path = format!("{}/issue?revoke={revoke}", path(&user));
            bundle.write(client, &user, async |it| client.post(&path, Some(&it)).await).await
        }
        Command::Rm { users } => {
            for_each(&users, async |user| {
                client.delete(&path(&user)).await?;
                print_line(user)
            })
            .await
        }
        Command::Provider(command) => command.run(client).await,
        Command::Logins(args) => provider::list_logins(client, args).await,
        Command::Logout { people } => provider::log_out(client, &people).await,
        Command::Offline(command) => command.run(),
        Command::Renew => print_line(format!(
            "Your certificate is valid until {}.",
            certificate::renew(client).await?
        )),
    }
}

impl UpdateArgs {
    fn apply(&self, mut spec: UserSpec) -> Result<UserSpec> {
        let user = &self.user;
        for stack in &self.stack_rm {
            ensure!(spec.stacks.remove(stack), "user {user} was not given the stack {stack}");
        }
        for grant in &self.allow_rm {
            ensure!(spec.grants.remove(grant), "user {user} does not have the grant {grant}");
        }
        if let Some(role) = self.role.as_ref().filter(|role| **role != spec.role) {
            spec = UserSpec { role: role.clone(), ..UserSpec::default() };
        }
        spec.stacks.extend(self.stack_add.iter().cloned());
        spec.grants.extend(self.allow_add.iter().cloned());
        ensure!(
            self.stack_rm.is_empty() || !spec.stacks.is_empty() || self.role.is_some(),
            "without a stack, user {user} could create any new stack: add `--role deployer` to \
             allow that, or `--role viewer`"
        );
        Ok(spec)
    }
}

async fn map_group(client: &Client, name: &str, group: String, spec: UserSpec) -> Result<()> {
    let mut user = GroupUser::default();
    user.name = name.to_owned();
    user.group = group;
    user.spec = spec;

    client.post_unit(GROUPS, Some(&user)).await?;
    print_line(name)
}

async fn list(client: &Client, query: &str) -> Result<Vec<User>> {
    let mut users: Vec<User> = client.get(&format!("{USERS}?{query}")).await?;
    users.sort_by_key(|user| natural_key(&user.name));
    Ok(users)
}

/// Prints the users after a restore, because users who were removed since the backup have access
/// again.
pub(crate) async fn print_restored(client: &Client) -> Result<()> {
    let users = list(client, "").await?;
    if users.is_empty() {
        return Ok(());
    }
    let table = table(client, users).await?;
    print_line("These users have access again, even if they were removed after the backup:")?;
    table.print(&Format::Table)
}

async fn table(client: &Client, users: Vec<User>) -> Result<Table> {
    let groups: Vec<GroupUser> = client.get(GROUPS).await?;

    // The group's column appears only in a cluster that maps groups.
    let hidden = if groups.is_empty() { 2 } else { 1 };
    let (columns, extra) = FIELDS.split_at(FIELDS.len() - hidden);

    let mut table = Table::with_extra(columns, extra);
    for User { id, name, spec, owned_stacks, certificates, .. } in users {
        let [stacks, owned, grants] =
            [spec.stacks, owned_stacks, spec.grants].map(|set| Vec::from_iter(set).join(","));
        let expires = certificates.iter().map(|it| to_the_second(&it.expires_at)).max();
        let group = groups.iter().find(|user| user.name == name).map(|user| user.group.clone());
        let [expires, group] = [expires, group].map(Option::unwrap_or_default);
        table.row(vec![name, spec.role, stacks, owned, grants, expires, group, id]);
    }
    Ok(table)
}

fn to_the_second(time: &str) -> String {
    time.parse::<Timestamp>().map_or_else(|_| time.to_owned(), |time| format!("{time:.0}"))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn taking_a_right_away_never_widens_the_rest() {
        let update = |flags: &str| {
            let cli = crate::Cli::parse_from(format!("meshctl user update ann {flags}").split(' '));
            let crate::Command::User(Command::Update(args)) = cli.command else { panic!() };
            let stacks = ["shop".to_owned()].into();
            let spec = UserSpec { role: "deployer".into(), stacks, ..UserSpec::default() };
            args.apply(spec).ok().map(|spec| spec.stacks.len())
        };
        assert_eq!(update("--stack-rm shop"), None);
        assert_eq!(update("--stack-rm typo"), None);
        assert_eq!(update("--stack-rm shop --stack-add blog"), Some(1));
        assert_eq!(update("--role deployer"), Some(1));
        assert_eq!(update("--role viewer"), Some(0));
    }
}
