//! A container's extra access to its node: privileges, devices and host namespaces.

use core::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{labels::Labels, plain_text::quoted};

/// The service label that makes tasks privileged: `true` or `false`.
pub const PRIVILEGED_LABEL: &str = "mesh.privileged";
/// The service label that lists the tasks' [`Device`]s, separated by commas.
pub const DEVICES_LABEL: &str = "mesh.devices";

/// The maximum number of devices and device rules that a container may ask for.
pub const DEVICES_MAX: usize = 256;

/// The longest path or CDI name of a device, in bytes.
const NAME_BYTES_MAX: usize = 255;

/// A container's access to its node. A service can set only `privileged` and `devices`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostAccess {
    /// Grants all capabilities and devices, makes `/proc` and `/sys` writable, and turns the
    /// default seccomp and AppArmor profiles off.
    pub privileged: bool,
    /// The node's devices that appear in the container.
    pub devices: Vec<Device>,
    /// Device cgroup rules. They let the container open further devices, but it must create or
    /// mount the device files itself.
    pub device_rules: Vec<DeviceRule>,
    /// The container shares the node's PID namespace.
    pub pid: bool,
    /// The container shares the node's IPC namespace, and its `/dev/shm`.
    pub ipc: bool,
    /// The container shares the node's UTS namespace, and so its host name.
    pub uts: bool,
    /// The container shares the node's cgroup namespace, and sees all cgroups.
    pub cgroup: bool,
    /// No path in `/proc` or `/sys` is masked, and all of `/proc` is writable.
    pub unmasked: bool,
}

impl HostAccess {
    /// The access that a service's labels ask for.
    ///
    /// # Errors
    /// A message that names the invalid label.
    pub fn from_labels(labels: &Labels) -> Result<Self, String> {
        let flag = labels.get(PRIVILEGED_LABEL).map_or("false", String::as_str);
        let privileged = flag.parse().map_err(|_| {
            format!("label {PRIVILEGED_LABEL}: invalid value {}: use true or false", quoted(flag))
        })?;
        let listed = labels.get(DEVICES_LABEL).into_iter().flat_map(|list| list.split(','));
        let devices = (listed.map(str::trim).filter(|text| !text.is_empty()).map(str::parse))
            .collect::<Result<_, String>>()
            .map_err(|reason| format!("label {DEVICES_LABEL}: {reason}"))?;
        Ok(Self { privileged, devices, ..Self::default() })
    }

    /// The inverse of [`Self::from_labels`]. Removes a label that would have its default value.
    pub fn write_labels(&self, labels: &mut Labels) {
        labels.retain(|key, _| key != PRIVILEGED_LABEL && key != DEVICES_LABEL);
        if self.privileged {
            labels.insert(PRIVILEGED_LABEL.to_owned(), "true".to_owned());
        }
        if !self.devices.is_empty() {
            let devices: Vec<String> = self.devices.iter().map(Device::to_string).collect();
            labels.insert(DEVICES_LABEL.to_owned(), devices.join(","));
        }
    }

    /// Whether the container has no access to its node beyond the defaults.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Validates the devices. Returns the error message if one is invalid.
    #[must_use]
    pub fn validation_error(&self) -> Option<String> {
        let count = self.devices.len() + self.device_rules.len();
        if count > DEVICES_MAX {
            return Some(format!(
                "too many devices: {count}, and the limit is {DEVICES_MAX}; name their directory"
            ));
        }
        self.devices.iter().find_map(Device::validation_error)
    }
}

/// A device that a container asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Device {
    /// A device file, or a directory of them.
    Path {
        /// The path on the node.
        source: String,
        /// The path in the container.
        target: String,
        /// What the container may do with the device.
        access: DeviceAccess,
    },
    /// A device name in the Container Device Interface (CDI), such as `nvidia.com/gpu=0`.
    Cdi(String),
}

impl Device {
    /// Builds a device from the three fields of a device mapping in Docker's API. An empty `target`
    /// defaults to `source`, and an empty `access` to `rwm`. `source` may be a CDI name.
    ///
    /// # Errors
    /// A message that shows the valid syntax.
    pub fn new(source: &str, target: &str, access: &str) -> Result<Self, String> {
        let target = if target.is_empty() { source } else { target };
        let access = if access.is_empty() { DeviceAccess::ALL } else { access.parse()? };
        let device = if is_cdi_name(source) && target == source && access == DeviceAccess::ALL {
            Self::Cdi(source.to_owned())
        } else {
            Self::Path { source: source.to_owned(), target: target.to_owned(), access }
        };
        device.validation_error().map_or(Ok(device), Err)
    }

    /// The device's path on the node, or its CDI name.
    #[must_use]
    pub fn source(&self) -> &str {
        let (Self::Path { source, .. } | Self::Cdi(source)) = self;
        source
    }

    fn validation_error(&self) -> Option<String> {
        let invalid = match self {
            Self::Path { source, target, .. } => [source, target].into_iter().find(|p| !is_path(p)),
            Self::Cdi(name) => (!is_cdi_name(name)).then_some(name),
        };
        Some(format!(
            "invalid device {}: use an absolute path without `..`, such as /dev/fuse, or a CDI \
             name, such as nvidia.com/gpu=0",
            quoted(invalid?)
        ))
    }
}

/// Parses `SOURCE[:TARGET][:ACCESS]` or a CDI name, as `docker run --device` does.
impl FromStr for Device {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split(':').collect::<Vec<_>>()[..] {
            _ if is_cdi_name(text) => Ok(Self::Cdi(text.to_owned())),
            [source] => Self::new(source, "", ""),
            [source, target] if target.contains('/') => Self::new(source, target, ""),
            [source, access] => Self::new(source, "", access),
            [source, target, access] => Self::new(source, target, access),
            _ => Err(format!("invalid device {}: use SOURCE[:TARGET][:rwm]", quoted(text))),
        }
    }
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.source())?;
        let Self::Path { source, target, access } = self else { return Ok(()) };
        if target != source {
            write!(f, ":{target}")?;
        }
        if *access != DeviceAccess::ALL {
            write!(f, ":{access}")?;
        }
        Ok(())
    }
}

/// Whether `text` is an absolute path without `..` components.
fn is_path(text: &str) -> bool {
    text.starts_with('/')
        && (2..=NAME_BYTES_MAX).contains(&text.len())
        && !text.contains(char::is_control)
        && !text.split('/').any(|part| part == "..")
}

/// Whether `text` is a qualified CDI name: `VENDOR/CLASS=NAME`.
#[must_use]
pub fn is_cdi_name(text: &str) -> bool {
    let word = |word: &str, punctuation: &str| {
        word.starts_with(|c: char| c.is_ascii_alphanumeric())
            && word.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
    };
    let Some((kind, name)) = text.split_once('=') else { return false };
    let Some((vendor, class)) = kind.split_once('/') else { return false };
    text.len() <= NAME_BYTES_MAX && word(vendor, "_-.") && word(class, "_-.") && word(name, "_-.:")
}

/// The permissions on a device, written as a subset of the letters `rwm`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeviceAccess {
    /// Opening the device for reading.
    pub read: bool,
    /// Opening the device for writing.
    pub write: bool,
    /// Creating a file for the device.
    pub mknod: bool,
}

impl DeviceAccess {
    /// All permissions: `rwm`.
    pub const ALL: Self = Self { read: true, write: true, mknod: true };
}

impl FromStr for DeviceAccess {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.is_empty() || !text.chars().all(|letter| "rwm".contains(letter)) {
            return Err(format!(
                "invalid device permissions {}: use r (read), w (write) and m (mknod)",
                quoted(text)
            ));
        }
        Ok(Self { read: text.contains('r'), write: text.contains('w'), mknod: text.contains('m') })
    }
}

impl fmt::Display for DeviceAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let letters = [(self.read, "r"), (self.write, "w"), (self.mknod, "m")];
        letters.iter().filter(|(set, _)| *set).try_for_each(|(_, letter)| f.write_str(letter))
    }
}

/// The two kinds of device files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeviceKind {
    /// A block device.
    Block,
    /// A character device.
    Character,
}

/// A device cgroup rule, which allows access to a set of devices. A field that is `None` matches
/// any value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRule {
    /// The kind of the devices.
    pub kind: Option<DeviceKind>,
    /// The devices' major number.
    pub major: Option<u32>,
    /// The devices' minor number.
    pub minor: Option<u32>,
    /// The permissions that the rule grants.
    pub access: DeviceAccess,
}

/// Parses a rule such as `c 188:* rw`, as `docker run --device-cgroup-rule` does.
impl FromStr for DeviceRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!("invalid device cgroup rule {}: use a rule such as `c 188:* rw`", quoted(text))
        };
        let [kind, numbers, access] = text.split(' ').collect::<Vec<_>>()[..] else {
            return Err(invalid());
        };
        let kind = match kind {
            "a" => None,
            "b" => Some(DeviceKind::Block),
            "c" => Some(DeviceKind::Character),
            _ => return Err(invalid()),
        };
        let number = |text: &str| match text {
            "*" => Ok(None),
            _ => text.parse::<u32>().map(Some).map_err(|_| invalid()),
        };
        let (major, minor) = numbers.split_once(':').ok_or_else(invalid)?;
        Ok(Self { kind, major: number(major)?, minor: number(minor)?, access: access.parse()? })
    }
}

/// The privileges and devices that a node lets services' tasks use. The default is none.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AllowedAccess {
    /// Tasks may be privileged. That includes every device.
    pub privileged: bool,
    /// The paths and CDI names that tasks may ask for. A path includes the files below it, and a
    /// final `*` matches any suffix.
    pub devices: Vec<String>,
}

impl AllowedAccess {
    /// Whether the node grants nothing.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Checks that each entry of `devices` is valid, and that the list is small enough for every
    /// manager to store.
    ///
    /// # Errors
    /// A message that states the limit, or names the invalid entry.
    pub fn check(&self) -> Result<(), String> {
        if self.devices.len() > DEVICES_MAX {
            return Err(format!(
                "allow_devices has more than {DEVICES_MAX} entries: use directories or a final `*`"
            ));
        }
        self.devices.iter().try_for_each(|text| Self::pattern(text).map(drop))
    }

    /// Validates an entry of [`Self::devices`].
    ///
    /// # Errors
    /// A message that shows the valid syntax.
    pub fn pattern(text: &str) -> Result<String, String> {
        let example = text.strip_suffix('*').map_or(text.to_owned(), |prefix| format!("{prefix}0"));
        if !example.contains('*') && (is_path(&example) || is_cdi_name(&example)) {
            return Ok(text.to_owned());
        }
        Err(format!(
            "{} matches no device: use a path or a CDI name, which may end in `*`, such as \
             /dev/ttyUSB* or nvidia.com/gpu=*",
            quoted(text)
        ))
    }

    /// The first privilege or device in `requested` that the node does not grant.
    #[must_use]
    pub fn denies<'a>(&self, requested: &'a HostAccess) -> Option<Denied<'a>> {
        let HostAccess { privileged, devices, device_rules, pid, ipc, uts, cgroup, unmasked } =
            requested;
        if self.privileged {
            return None;
        }
        if *privileged || *pid || *ipc || *uts || *cgroup || *unmasked || !device_rules.is_empty() {
            return Some(Denied::Privileged);
        }
        let denied =
            |device: &&Device| device.validation_error().is_some() || !self.lists(device.source());
        devices.iter().find(denied).map(|device| Denied::Device(device.source()))
    }

    fn lists(&self, source: &str) -> bool {
        self.devices.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => source.starts_with(prefix),
            None => source
                .strip_prefix(pattern.trim_end_matches('/'))
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
        })
    }
}

/// A privilege or device that a task requests, but that its node does not grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denied<'a> {
    /// A privileged container.
    Privileged,
    /// The device of this path or CDI name.
    Device(&'a str),
}

/// Names the setting of `meshd.toml` that would grant the access.
impl fmt::Display for Denied<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Privileged => f.write_str("allow_privileged not set"),
            Self::Device(source) => write!(f, "{source} not in allow_devices"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_round_trip() {
        for text in ["/dev/a", "/dev/a:r", "/dev/a:/dev/b", "/dev/a:/b:rw", "a.com/gpu=0:1"] {
            assert_eq!(text.parse::<Device>().unwrap().to_string(), text);
        }
        assert_eq!("/dev/a:/dev/a:mwr".parse::<Device>(), "/dev/a".parse());
        for text in ["", "/", "fuse", "/dev/../a", "/a:b/c", "/a:x", "/a:/b:r:w", "a.com/gpu="] {
            assert!(text.parse::<Device>().unwrap_err().starts_with("invalid device"), "{text}");
        }
    }

    #[test]
    fn device_rules_use_docker_syntax() {
        let rule: DeviceRule = "c 188:* rw".parse().unwrap();
        assert_eq!((rule.major, rule.minor, rule.access.mknod), (Some(188), None, false));
        for text in ["", "c 1:2", "x 1:2 r", "c 1 r", "c -1:2 r", "c 1:2 x"] {
            assert!(text.parse::<DeviceRule>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_node_grants_only_what_it_lists() {
        let patterns = ["/dev/dri/", "/dev/sda", "/dev/ttyUSB*", "a.com/gpu=*"];
        let devices = patterns.map(|text| AllowedAccess::pattern(text).unwrap()).into();
        let node = AllowedAccess { privileged: false, devices };
        let request = |device| HostAccess { devices: vec![device], ..HostAccess::default() };
        for text in ["/dev/dri", "/dev/dri/card0", "/dev/sda:/x", "/dev/ttyUSB1", "a.com/gpu=0"] {
            assert_eq!(node.denies(&request(text.parse().unwrap())), None);
        }
        for text in ["/dev", "/dev/sda1", "/dev/tty", "b.com/gpu=0"] {
            assert_eq!(node.denies(&request(text.parse().unwrap())), Some(Denied::Device(text)));
        }
        let (source, target) = ("/dev/dri/../mem".into(), "/x".into());
        let outside = request(Device::Path { source, target, access: DeviceAccess::ALL });
        assert!(node.denies(&outside).is_some());
        let privileged = HostAccess { privileged: true, ..request("/dev/mem".parse().unwrap()) };
        assert_eq!(node.denies(&privileged), Some(Denied::Privileged));
        assert_eq!(AllowedAccess { privileged: true, ..node }.denies(&privileged), None);
        assert!(["", "*", "fuse", "/dev/*/a"].iter().all(|p| AllowedAccess::pattern(p).is_err()));
    }
}
