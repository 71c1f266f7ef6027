//! Resolves a container's user from the image's own files. The user is a name or a uid, optionally
//! followed by `:group`.

use std::str::FromStr;

/// The largest id that Docker accepts.
const ID_MAX: u32 = i32::MAX as u32;

/// A user as the kernel knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// All of the user's groups, including `gid`.
    pub(crate) groups: Vec<u32>,
    pub(crate) home: String,
}

/// Resolves the user `requested`, where an empty string means root. The other arguments are the
/// contents of passwd(5) and group(5). Malformed lines in them are ignored.
///
/// # Errors
/// Docker's message for an unknown user or group, or for an id out of range.
pub(crate) fn find(requested: &str, passwd: &str, group: &str) -> Result<User, String> {
    let (name, group_name) = requested.split_once(':').unwrap_or((requested, ""));
    let name = if name.is_empty() { "0" } else { name };
    let accounts = passwd.lines().filter_map(Account::parse);
    let account = match id(name)? {
        Some(uid) => accounts.into_iter().find(|account| account.uid == uid),
        None => accounts.into_iter().find(|account| account.name == name),
    };
    let (uid, mut gid, home) = match (&account, id(name)?) {
        (Some(account), _) => (account.uid, account.gid, account.home),
        (None, Some(uid)) => (uid, 0, "/"),
        (None, None) => {
            return Err(format!("unable to find user {name}: no matching entries in passwd file"));
        }
    };
    let groups = group.lines().filter_map(Group::parse);
    let mut gids = Vec::new();
    if group_name.is_empty() {
        // Supplementary groups apply only if no group was requested.
        if let Some(account) = &account {
            gids = groups.filter(|g| g.members.contains(&account.name)).map(|g| g.gid).collect();
        }
    } else {
        let number = id(group_name)?;
        let found = groups.into_iter().find(|group| match number {
            Some(gid) => group.gid == gid,
            None => group.name == group_name,
        });
        gid = found.map(|group| group.gid).or(number).ok_or_else(|| {
            format!("unable to find group {group_name}: no matching entries in group file")
        })?;
    }
    gids.retain(|other| *other != gid);
    gids.insert(0, gid);
    Ok(User { uid, gid, groups: gids, home: home.to_owned() })
}

impl User {
    /// Adds groups by name or number.
    ///
    /// # Errors
    /// Docker's message for an unknown group, or for an id out of range.
    pub(crate) fn add_groups(&mut self, requested: &[String], group: &str) -> Result<(), String> {
        for requested in requested {
            let found =
                group.lines().filter_map(Group::parse).find(|group| group.name == requested);
            let gid = match found {
                Some(group) => group.gid,
                None => id(requested)?.ok_or_else(|| {
                    format!("unable to find group {requested}: no matching entries in group file")
                })?,
            };
            if !self.groups.contains(&gid) {
                self.groups.push(gid);
            }
        }
        Ok(())
    }
}

/// Parses a numeric id, or returns `None` if the text is not a number.
fn id(text: &str) -> Result<Option<u32>, String> {
    match i64::from_str(text) {
        Err(_) => Ok(None),
        Ok(number) => match u32::try_from(number) {
            Ok(id) if id <= ID_MAX => Ok(Some(id)),
            _ => Err(format!("uids and gids must be in range 0-{ID_MAX}, and {number} is not")),
        },
    }
}

struct Account<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

impl<'a> Account<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.trim().split(':');
        let (name, _password) = (fields.next()?, fields.next()?);
        let (uid, gid) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        let home = fields.nth(1).filter(|home| !home.is_empty()).unwrap_or("/");
        Some(Self { name, uid, gid, home })
    }
}

struct Group<'a> {
    name: &'a str,
    gid: u32,
    members: Vec<&'a str>,
}

impl<'a> Group<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.trim().split(':');
        let (name, _password) = (fields.next()?, fields.next()?);
        let gid = fields.next()?.parse().ok()?;
        let members = fields.next().unwrap_or_default().split(',').collect();
        Some(Self { name, gid, members })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\n# a remark\n\
        app:x:100:101:An app:/srv/app:/bin/sh\nhalf:x:7\nbare:x:200:200::\n";
    const GROUP: &str = "root:x:0:\nwheel:x:10:root,app\napp:x:101:\nlog:x:4:app\nempty:x:9:\n";

    fn ids(requested: &str) -> Result<(u32, u32, Vec<u32>), String> {
        find(requested, PASSWD, GROUP).map(|user| (user.uid, user.gid, user.groups))
    }

    #[test]
    fn users_are_found_by_name_and_by_number() {
        assert_eq!(ids(""), Ok((0, 0, vec![0, 10])));
        assert_eq!(ids("app"), Ok((100, 101, vec![101, 10, 4])));
        assert_eq!(ids("100"), ids("app"));
        assert_eq!(ids("app:log"), Ok((100, 4, vec![4])));
        assert_eq!(ids("app:77"), Ok((100, 77, vec![77])));
        assert_eq!(ids("1234"), Ok((1234, 0, vec![0])));
        assert_eq!(ids(":log"), Ok((0, 4, vec![4])));
        let home = |requested| find(requested, PASSWD, GROUP).unwrap().home;
        assert_eq!([home("app"), home("bare"), home("1234")], ["/srv/app", "/", "/"]);
    }

    #[test]
    fn extra_groups_follow_the_users_groups() {
        let join = |requested: &[&str]| {
            let mut user = find("app", PASSWD, GROUP)?;
            let requested: Vec<String> = requested.iter().map(|name| (*name).to_owned()).collect();
            user.add_groups(&requested, GROUP).map(|()| user.groups)
        };
        assert_eq!(join(&["empty", "4", "77"]), Ok(vec![101, 10, 4, 9, 77]));
        let message = "unable to find group x: no matching entries in group file";
        assert_eq!(join(&["x"]), Err(message.to_owned()));
        assert!(join(&["-1"]).unwrap_err().contains("must be in range"));
    }

    #[test]
    fn unknown_users_and_groups_get_dockers_messages() {
        let message = "no matching entries in";
        assert_eq!(ids("x"), Err(format!("unable to find user x: {message} passwd file")));
        assert_eq!(ids("half"), Err(format!("unable to find user half: {message} passwd file")));
        assert_eq!(ids("app:x"), Err(format!("unable to find group x: {message} group file")));
        for requested in ["4294967296", "2147483648", "-1", "0:-5"] {
            assert!(ids(requested).unwrap_err().contains("must be in range"), "{requested}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_files_do_not_panic(wanted: String, passwd: String, group: String) {
            let _ = find(&wanted, &passwd, &group);
        }
    }
}
