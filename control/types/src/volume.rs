//! Validates volume names and options. This runs when a service or a volume is created, and again
//! on the node.

use crate::labels::Labels;

/// The maximum length of a volume's name, which is the kernel's limit for a file name.
const NAME_MAX: usize = 255;

/// The options of the `local` driver. Without any of them, a volume is a directory on its node.
const OPTIONS: [&str; 3] = ["type", "o", "device"];

/// Validates a volume. Returns the error message if it is invalid, in Docker's wording where Docker
/// has the same error. `name` is `None` if a name will be generated.
#[must_use]
pub fn volume_error(name: Option<&str>, driver: &str, options: &Labels) -> Option<String> {
    if !["", "local"].contains(&driver) {
        return Some(format!(
            "error looking up volume plugin {driver:?}: plugin not found: only the driver local \
             is supported"
        ));
    }
    name.and_then(name_error).or_else(|| options_error(options))
}

fn name_error(name: &str) -> Option<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let valid_start = name.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
    let short: String = name.chars().take(80).collect();
    let reason = if name.len() < 2 {
        "volume name is too short, names should be at least two alphanumeric characters".to_owned()
    } else if name.len() > NAME_MAX {
        format!("volume name is too long: give at most {NAME_MAX} characters")
    } else if !valid_start || !name.bytes().all(is_allowed) {
        "the name includes invalid characters for a local volume name, only \
         \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you intended to pass a host directory, use \
         absolute path"
            .to_owned()
    } else {
        return None;
    };
    Some(format!("create {}: {reason}", short.escape_debug()))
}

fn options_error(options: &Labels) -> Option<String> {
    let is_set = |key: &str| options.get(key).is_some_and(|value| !value.is_empty());
    if options.contains_key("size") {
        let message = "quota size requested but no quota support: leave out the option size";
        return Some(message.to_owned());
    }
    if let Some(other) = options.keys().find(|key| !OPTIONS.contains(&key.as_str())) {
        return Some(format!("invalid option: {other:?}: use type, o and device"));
    }
    if options.iter().any(|(key, value)| key.contains('\0') || value.contains('\0')) {
        return Some("invalid option: leave out the NUL byte".to_owned());
    }
    if !OPTIONS.into_iter().any(is_set) {
        return None;
    }
    let missing = ["device", "type"].into_iter().find(|key| !is_set(key))?;
    Some(format!("missing required option: {missing:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_volumes_are_rejected_with_a_remedy() {
        let error = |name: &str, driver: &str, options: &[(&str, &str)]| {
            let options = options.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
            volume_error(Some(name), driver, &options.collect()).unwrap_or_default()
        };
        let long = "a".repeat(256);
        let cases = [
            (error("a", "", &[]), "too short"),
            (error("a/b", "", &[]), "absolute path"),
            (error("../x", "", &[]), "absolute path"),
            (error(".half", "", &[]), "absolute path"),
            (error(&long, "", &[]), "too long"),
            (error("ok", "nfs", &[]), "driver local"),
            (error("ok", "", &[("size", "1g")]), "quota"),
            (error("ok", "", &[("colour", "red")]), "invalid option"),
            (error("ok", "", &[("type", "nfs")]), "option: \"device\""),
            (error("ok", "", &[("o", "ro"), ("device", "x")]), "option: \"type\""),
        ];
        for (text, expected) in cases {
            assert!(text.contains(expected) && text.len() < 300, "{expected}: {text}");
        }
        let nfs = [("type", "nfs"), ("o", "addr=a,ro"), ("device", ":/srv")];
        assert_eq!(error("my.data_1-x", "local", &nfs), "");
        assert_eq!(volume_error(None, "", &Labels::new()), None);
    }
}
