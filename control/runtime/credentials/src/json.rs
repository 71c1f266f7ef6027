//! Reads the fields of an object as Go does: a name may be in any case, and null counts as absent.

use serde_json::Value;

use crate::LoginError;

/// A field's name as the object spells it, and its value.
#[must_use]
pub fn member<'a>(object: &'a Value, name: &str) -> Option<(&'a str, &'a Value)> {
    let mut members = object.as_object()?.iter().map(|(key, value)| (key.as_str(), value));
    members.find(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_null())
}

/// A field's value.
#[must_use]
pub fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    member(object, name).map(|(_, value)| value)
}

/// A string, which is empty if the field is absent.
///
/// # Errors
/// [`LoginError::NotText`].
pub fn text<'a>(object: &'a Value, name: &'static str) -> Result<&'a str, LoginError> {
    field(object, name).map_or(Some(""), Value::as_str).ok_or(LoginError::NotText(name))
}
