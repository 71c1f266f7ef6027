//! Merges lists of environment variables.

/// Adds the `KEY=value` entries to `env`. Each replaces any earlier value of its variable.
pub(crate) fn merge_env(env: &mut Vec<String>, entries: &[String]) {
    for entry in entries {
        // Skip a bare `KEY`. It means "use the value from the client's environment", and the node
        // cannot see that environment.
        let Some((key, _)) = entry.split_once('=') else { continue };
        let prefix = format!("{key}=");
        env.retain(|old| !old.starts_with(&prefix));
        env.push(entry.clone());
    }
}
