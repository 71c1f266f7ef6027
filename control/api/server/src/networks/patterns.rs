//! Matches the filters `id` and `name` of `GET /networks`, whose values are regular expressions.
//!
//! Even a short expression can take a tenth of a second to compile, and any task with the read-only
//! API socket can send one. So each is compiled once per request, before the store is locked.

use regex::bytes::{Regex, RegexBuilder};

use crate::{access::Access, error::ApiError, request::Filters};

/// The maximum total length of one filter's expressions for non-admins, in bytes.
const TEXT_MAX: usize = 256;
/// The maximum compiled size of one expression from a non-admin, in bytes.
const COMPILED_MAX: usize = 64 << 10;

/// The values of one filter. A value that is not a regular expression matches as a substring.
pub(super) struct Patterns<'a>(Vec<(&'a str, Option<Regex>)>);

impl<'a> Patterns<'a> {
    pub(super) fn new(filters: &'a Filters, key: &str, access: &Access) -> Result<Self, ApiError> {
        let too_large = || {
            ApiError::bad_request(format!(
                "the regular expressions of the filter '{key}' are too large for this role: use \
                 at most {TEXT_MAX} bytes, and no long repetitions"
            ))
        };
        let (mut all, mut budget) = (Vec::new(), TEXT_MAX);
        for value in filters.values(key).into_iter().flatten().map(String::as_str) {
            let expression = if is_plain(value) {
                None
            } else if access.is_admin() {
                Regex::new(value).ok()
            } else {
                budget = budget.checked_sub(value.len()).ok_or_else(too_large)?;
                match RegexBuilder::new(value).unicode(false).size_limit(COMPILED_MAX).build() {
                    Err(regex::Error::CompiledTooBig(_)) => return Err(too_large()),
                    compiled => compiled.ok(),
                }
            };
            all.push((value, expression));
        }
        Ok(Self(all))
    }

    /// Whether one of the filter's values matches `text`. A filter without values matches
    /// everything.
    pub(super) fn matches(&self, text: &str) -> bool {
        self.0.is_empty()
            || self.0.iter().any(|(value, expression)| match expression {
                Some(expression) => *value == text || expression.is_match(text.as_bytes()),
                None => text.contains(value),
            })
    }
}

fn is_plain(value: &str) -> bool {
    value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finds(access: &Access, values: &[&str]) -> Option<bool> {
        let text = serde_json::json!({"name": values}).to_string();
        let filters = Filters::parse(&text, &["name"]).unwrap();
        Patterns::new(&filters, "name", access).ok().map(|it| it.matches("shop_net"))
    }

    #[test]
    fn ordinary_values_mean_the_same_for_every_role() {
        for access in [Access::Local, Access::Task] {
            assert_eq!(finds(&access, &[]), Some(true));
            assert_eq!(finds(&access, &["blog", "p_n"]), Some(true));
            assert_eq!(finds(&access, &[r"^\w+_n.t$"]), Some(true));
            assert_eq!(finds(&access, &["blog", "^net", "("]), Some(false));
        }
    }

    #[test]
    fn only_an_admin_may_send_costly_expressions() {
        for costly in ["(a{100}){200}", &".".repeat(TEXT_MAX + 1)] {
            assert_eq!(finds(&Access::Task, &[costly]), None);
            assert_eq!(finds(&Access::Local, &[costly]), Some(false));
        }
    }
}
