//! The flags that list commands share.

use std::{fmt::Write as _, str::FromStr};

use anyhow::{Result, bail};
use clap::Args;

use super::template::Template;
use crate::{client, usage::Usage, usage_errors::did_you_mean};

/// How lists are printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Format {
    /// An aligned table.
    Table,
    /// One JSON object per line.
    Json,
    /// An aligned table whose heading and rows are rendered with a template.
    TableOf(Template),
    /// Each row rendered with a template.
    Rows(Template),
}

impl FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text.is_empty() || text == "table" {
            return Ok(Self::Table);
        }
        if text == "json" {
            return Ok(Self::Json);
        }
        if let Some(template) = text.strip_prefix("table ") {
            return template.trim_start().parse().map(Self::TableOf);
        }
        if text.contains("{{") {
            return text.parse().map(Self::Rows);
        }
        Err("use table, json, a Go template like '{{.ID}}', or 'table {{.ID}}\\t{{.Name}}'"
            .to_owned())
    }
}

/// The flags of every listing.
#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Filter the output (may be repeated)
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub(crate) filter: Vec<String>,
    /// Output format: `table`, `json` (one object per line), a Go template, or `table TEMPLATE`
    #[arg(long, default_value = "table", hide_default_value = true, value_name = "FORMAT")]
    pub(crate) format: Format,
    /// Do not truncate ids and errors
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Print only ids
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

impl ListArgs {
    /// Builds the query from the `--filter` flags and the additional filters in `extra`. Rejects a
    /// flag whose key is not in `keys`.
    pub(crate) fn query(
        &self,
        keys: &[&str],
        extra: impl Iterator<Item = String>,
    ) -> Result<String> {
        for filter in &self.filter {
            let Some((key, _)) = filter.split_once('=') else {
                bail!(Usage(format!(
                    "invalid argument \"{filter}\" for --filter: use key=value, where key is one \
                     of {}",
                    keys.join(", ")
                )));
            };
            if !keys.contains(&key.trim()) {
                let hint = did_you_mean(key.trim(), keys.iter().copied(), "");
                bail!(Usage(format!(
                    "there is no filter `{}` here{hint}; available: {}",
                    key.trim(),
                    keys.join(", ")
                )));
            }
        }
        client::filter_query(&self.filter.iter().cloned().chain(extra).collect::<Vec<_>>())
    }

    /// Whether only ids are printed. As in the Docker CLI, an explicit format overrides `--quiet`.
    pub(crate) fn ids_only(&self) -> bool {
        self.quiet && self.format == Format::Table
    }
}

/// Returns the text that ends a list command's help. It names the command's `--filter` keys and the
/// fields for `--format` templates.
pub(crate) fn fields(keys: &[&str], columns: &[&[(&str, &str)]]) -> String {
    let mut text = String::new();
    if !keys.is_empty() {
        let _ = writeln!(text, "Filters: {}", keys.join(", "));
    }
    let names: Vec<_> =
        columns.iter().flat_map(|group| group.iter()).map(|(_, key)| format!(".{key}")).collect();
    let _ = write!(text, "Template fields: {}", names.join(" "));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_match_docker() {
        let parsed = |text: &str| text.parse::<Format>();
        assert_eq!(parsed("table"), Ok(Format::Table));
        assert_eq!(parsed(" json "), Ok(Format::Json));
        let template: Template = "{{.ID}}".parse().unwrap();
        assert_eq!(parsed("{{.ID}}"), Ok(Format::Rows(template.clone())));
        assert_eq!(parsed("table  {{.ID}}"), Ok(Format::TableOf(template)));
        for bad in ["yaml", "table {{.ID", "{{bogus}}", "raw"] {
            assert!(parsed(bad).is_err(), "{bad}");
        }
        assert!(parsed("yaml").unwrap_err().contains("{{.ID}}"));
    }

    #[test]
    fn an_unknown_filter_error_lists_the_valid_filters() {
        let args = |filter: &str| ListArgs {
            filter: vec![filter.to_owned()],
            format: Format::Table,
            no_trunc: false,
            quiet: false,
        };
        let query = |filter| args(filter).query(&["id", "label"], std::iter::empty());
        assert!(query("label=a=b").unwrap().starts_with("filters="));
        for (filter, fragment) in [
            ("lable=x", "no filter `lable` here; did you mean `label`?; available: id, label"),
            ("label", "use key=value, where key is one of id, label"),
        ] {
            let err = query(filter).unwrap_err();
            assert!(err.is::<Usage>() && err.to_string().contains(fragment), "{err}");
        }
        let both = args("id=x").query(&["id"], std::iter::once("node=y".to_owned())).unwrap();
        assert!(both.contains("node") && both.contains("id"), "{both}");
    }
}
