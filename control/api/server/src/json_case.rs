//! Matches JSON keys case-insensitively, as Go does: clients send `replicated` for `Replicated`.
//!
//! The API's types determine which keys are field names. Keys that users choose, such as those of
//! labels and options, keep their case.

use std::fmt;

use serde::{
    Deserialize, Deserializer,
    de::{
        self, IntoDeserializer, Visitor,
        value::{Error, MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_json::{Map, Value};

/// Rewrites the keys in `value` to the letter case of the field names of `T`. Errors are ignored
/// here, because the caller gets them when it deserializes the value.
pub(super) fn normalize_case<T: for<'de> Deserialize<'de>>(value: &mut Value) {
    let _: Result<T, Error> = T::deserialize(CaseNormalizer(value));
}

/// A deserializer that renames the keys of each struct that it visits.
struct CaseNormalizer<'a>(&'a mut Value);

fn rename(object: &mut Map<String, Value>, fields: &[&str]) {
    for field in fields.iter().filter(|field| !field.is_empty()) {
        if object.contains_key(*field) {
            continue;
        }
        let other = object.keys().find(|key| key.eq_ignore_ascii_case(field)).cloned();
        if let Some(value) = other.and_then(|key| object.remove(&key)) {
            object.insert((*field).to_owned(), value);
        }
    }
}

impl<'de> Deserializer<'de> for CaseNormalizer<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(*value),
            Value::String(text) => visitor.visit_str(text),
            Value::Array(items) => {
                visitor.visit_seq(SeqDeserializer::new(items.iter_mut().map(CaseNormalizer)))
            }
            Value::Object(fields) => {
                // A null field counts as absent.
                let fields = fields.iter_mut().filter(|(_, value)| !value.is_null());
                let fields = fields.map(|(key, value)| (key.as_str(), CaseNormalizer(value)));
                visitor.visit_map(MapDeserializer::new(fields))
            }
            Value::Number(number) => match (number.as_u64(), number.as_i64(), number.as_f64()) {
                (Some(number), _, _) => visitor.visit_u64(number),
                (_, Some(number), _) => visitor.visit_i64(number),
                (_, _, Some(number)) => visitor.visit_f64(number),
                _ => Err(de::Error::custom("a number without a value")),
            },
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if let Value::Object(object) = &mut *self.0 {
            rename(object, fields);
        }
        self.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, Error> for CaseNormalizer<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl fmt::Debug for CaseNormalizer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Like [`Value::pointer`], but ignores case. It is needed for keys that no API type declares,
/// since [`normalize_case`] leaves those unchanged.
pub(super) fn find<'a>(value: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('/').skip(1).try_fold(value, |value, key| {
        let object = value.as_object()?;
        let ignoring_case = || object.iter().find(|(other, _)| other.eq_ignore_ascii_case(key));
        object.get(key).or_else(|| ignoring_case().map(|(_, value)| value))
    })
}

#[cfg(test)]
mod tests {
    use mesh_api as api;
    use serde_json::json;

    use super::*;

    #[test]
    fn field_names_are_normalized_and_user_keys_are_not() {
        let mut input = json!({
            "name": "web", "labels": {"name": "x", "Mode": "y"}, "Odd": {"name": 1},
            "mode": {"replicated": {"REPLICAS": 5}}, "UpdateConfig": null,
            "taskTemplate": {
                "containerspec": {"image": "host", "labels": {"env": "a"}, "env": ["name=1"]},
                "networks": [{"target": "app"}], "Resources": {"limits": {"nanocpus": 7}},
            },
        });
        normalize_case::<api::ServiceSpec>(&mut input);
        assert_eq!(
            input,
            json!({
                "Name": "web", "Labels": {"name": "x", "Mode": "y"}, "Odd": {"name": 1},
                "Mode": {"Replicated": {"Replicas": 5}}, "UpdateConfig": null,
                "TaskTemplate": {
                    "ContainerSpec": {"Image": "host", "Labels": {"env": "a"}, "Env": ["name=1"]},
                    "Networks": [{"Target": "app"}], "Resources": {"Limits": {"NanoCPUs": 7}},
                },
            })
        );
    }

    #[test]
    fn the_exact_key_wins() {
        let mut input = json!({"name": "a", "Name": "b"});
        normalize_case::<api::ServiceSpec>(&mut input);
        assert_eq!(input, json!({"name": "a", "Name": "b"}));
        assert_eq!(find(&input, "/name"), Some(&json!("a")));
        assert_eq!(find(&json!({"a": {"Bc": 1}}), "/A/bC"), Some(&json!(1)));
    }
}
