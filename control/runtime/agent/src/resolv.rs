//! A task's `/etc/resolv.conf`.

use mesh_types::spec::DnsSpec;

/// The node's own `resolv.conf`.
pub(super) const NODE_FILE: &str = "/etc/resolv.conf";

/// Builds a task's `resolv.conf`.
///
/// The `nameserver` lines come from `base`. The search list and the options each come from the
/// service (`dns`) if it sets them, and otherwise from `node_file`. The service's own name servers
/// are left out, since they cannot resolve cluster names. mesh's resolver forwards other queries to
/// them instead.
pub(super) fn resolv_conf(base: &str, node_file: &str, dns: &DnsSpec) -> String {
    let servers = base.lines().filter(|line| line.starts_with("nameserver"));
    let mut text: String = servers.map(|line| format!("{line}\n")).collect();
    let node = NodeSettings::parse(node_file);
    let mut search = own_or(&dns.search, node.search);
    search.retain(|domain| *domain != ".");
    if !search.is_empty() {
        text.push_str(&format!("search {}\n", search.join(" ")));
    }
    let mut options = own_or(&dns.options, node.options);
    // Default to `ndots:0`, so that cluster names take precedence: a name is tried as given before
    // search domains are appended.
    if !options.iter().any(|option| option.starts_with("ndots:")) {
        options.push("ndots:0");
    }
    text.push_str(&format!("options {}\n", options.join(" ")));
    text
}

fn own_or<'a>(own: &'a [String], inherited: Vec<&'a str>) -> Vec<&'a str> {
    if own.is_empty() { inherited } else { own.iter().map(String::as_str).collect() }
}

/// The settings that tasks inherit from their node.
#[derive(Default)]
struct NodeSettings<'a> {
    search: Vec<&'a str>,
    options: Vec<&'a str>,
}

impl<'a> NodeSettings<'a> {
    /// As in resolv.conf(5), the last `search` or `domain` line counts, and options add up.
    fn parse(text: &'a str) -> Self {
        let mut settings = Self::default();
        for line in text.lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("search") => settings.search = words.collect(),
                Some("domain") => settings.search = words.take(1).collect(),
                Some("options") => settings.options.extend(words),
                _ => {}
            }
        }
        // Do not inherit these options. They would make a task try the search domains before a
        // plain cluster name, or never try the plain name.
        settings.options.retain(|option| {
            !option.starts_with("ndots:") && !matches!(*option, "no-tld-query" | "no_tld_query")
        });
        settings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::AgentConfig;

    /// Builds a task's `resolv.conf`, and returns the text after its `nameserver` line.
    fn settings(node_file: &str, search: &[&str], options: &[&str]) -> String {
        let strings = |strings: &[&str]| strings.iter().map(|word| (*word).to_owned()).collect();
        let servers = vec!["192.0.2.1".parse().unwrap()];
        let dns = DnsSpec { servers, search: strings(search), options: strings(options) };
        let text = resolv_conf(AgentConfig::RESOLV_CONF, node_file, &dns);
        text.strip_prefix("nameserver 127.0.0.11\n").unwrap().to_owned()
    }

    #[test]
    fn a_task_inherits_from_its_node_and_cluster_names_win() {
        for (node_file, expected) in [
            ("", "options ndots:0\n"),
            (
                "nameserver 192.0.2.9\nsearch a.test\tb.test",
                "search a.test b.test\noptions ndots:0\n",
            ),
            ("search a.test\ndomain b.test # office\r\n", "search b.test\noptions ndots:0\n"),
            (
                "# search a.test\nsearch .\noptions edns0 trust-ad",
                "options edns0 trust-ad ndots:0\n",
            ),
            (
                "options ndots:5 rotate\noptions no-tld-query timeout:1",
                "options rotate timeout:1 ndots:0\n",
            ),
        ] {
            assert_eq!(settings(node_file, &[], &[]), expected, "{node_file}");
        }
    }

    #[test]
    fn the_settings_of_a_service_replace_those_of_the_node() {
        let node = "search node.test\noptions edns0\n";
        let both = settings(node, &["a.test", "b.test"], &[]);
        assert_eq!(both, "search a.test b.test\noptions edns0 ndots:0\n");
        let options = settings(node, &[], &["rotate", "ndots:2"]);
        assert_eq!(options, "search node.test\noptions rotate ndots:2\n");
        assert_eq!(settings(node, &["."], &[]), "options edns0 ndots:0\n");
    }
}
