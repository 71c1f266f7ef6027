//! Parses and prints placement constraints (`node.labels.zone==a`, `node.role != manager`) and
//! spread preferences (`node.labels.zone`).

use core::{fmt, str::FromStr};

use ipnetwork::IpNetwork;
use thiserror::Error;

use crate::spec::{Constraint, ConstraintKey, Spread};

/// The keys that a constraint can use, for error messages.
const KNOWN_KEYS: &str = "node.id, node.hostname, node.role, node.ip, node.platform.os, \
                          node.platform.arch, node.labels.KEY, engine.labels.KEY";

/// Why a text is not a constraint.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ConstraintParseError {
    /// The text has neither `==` nor `!=`.
    #[error(
        "constraint `{0}` has no operator: expected KEY==VALUE or KEY!=VALUE, as in \
         `node.role==worker`"
    )]
    NoOperator(String),
    /// There is no value after the operator.
    #[error("constraint `{0}` has no value: expected one after the operator")]
    NoValue(String),
    /// The key is not an attribute of nodes.
    #[error("constraint `{text}`: unknown key `{key}`; valid keys are {KNOWN_KEYS}")]
    UnknownKey {
        /// The whole text.
        text: String,
        /// The part before the operator.
        key: String,
    },
    /// The value of `node.role` is not a role.
    #[error("constraint `{0}`: a node's role is `manager` or `worker`")]
    UnknownRole(String),
    /// The value of `node.ip` is neither an address nor a subnet.
    #[error("constraint `{0}`: expected an address or a subnet, as in `node.ip==192.0.2.0/24`")]
    NoAddress(String),
}

impl FromStr for Constraint {
    type Err = ConstraintParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = [("==", true), ("!=", false)]
            .into_iter()
            .filter_map(|(operator, equal)| Some((text.find(operator)?, equal)))
            .min();
        let Some((at, equal)) = found else {
            return Err(ConstraintParseError::NoOperator(text.to_owned()));
        };
        // Both operators are two bytes long.
        let (key, value) = (text[..at].trim(), text[at + 2..].trim());
        if value.is_empty() {
            return Err(ConstraintParseError::NoValue(text.to_owned()));
        }
        let lower = key.to_ascii_lowercase();
        // The prefix is case-insensitive, but the label name after it is case-sensitive.
        let label = |prefix: &str| {
            let label = lower.starts_with(prefix).then(|| &key[prefix.len()..]);
            label.filter(|label| !label.is_empty()).map(str::to_owned)
        };
        let key = match lower.as_str() {
            "node.id" => ConstraintKey::Id,
            "node.hostname" => ConstraintKey::Hostname,
            "node.role" => ConstraintKey::Role,
            "node.ip" => ConstraintKey::Ip,
            "node.platform.os" => ConstraintKey::Os,
            "node.platform.arch" => ConstraintKey::Architecture,
            _ if let Some(label) = label(LABEL) => ConstraintKey::Label(label),
            _ if let Some(label) = label(ENGINE_LABEL) => ConstraintKey::EngineLabel(label),
            _ => {
                let (text, key) = (text.to_owned(), key.to_owned());
                return Err(ConstraintParseError::UnknownKey { text, key });
            }
        };
        let role = |name: &str| value.eq_ignore_ascii_case(name);
        if key == ConstraintKey::Role && !role("manager") && !role("worker") {
            return Err(ConstraintParseError::UnknownRole(text.to_owned()));
        }
        if key == ConstraintKey::Ip && value.parse::<IpNetwork>().is_err() {
            return Err(ConstraintParseError::NoAddress(text.to_owned()));
        }
        Ok(Self { key, equal, value: value.to_owned() })
    }
}

const LABEL: &str = "node.labels.";
const ENGINE_LABEL: &str = "engine.labels.";

impl fmt::Display for ConstraintKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id => f.write_str("node.id"),
            Self::Hostname => f.write_str("node.hostname"),
            Self::Role => f.write_str("node.role"),
            Self::Ip => f.write_str("node.ip"),
            Self::Os => f.write_str("node.platform.os"),
            Self::Architecture => f.write_str("node.platform.arch"),
            Self::Label(label) => write!(f, "{LABEL}{label}"),
            Self::EngineLabel(label) => write!(f, "{ENGINE_LABEL}{label}"),
        }
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operator = if self.equal { "==" } else { "!=" };
        write!(f, "{}{operator}{}", self.key, self.value)
    }
}

/// The text is not a valid spread preference.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("tasks cannot be spread over `{0}`: name a node label, as in `node.labels.zone`")]
pub struct SpreadParseError(String);

impl FromStr for Spread {
    type Err = SpreadParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let has_prefix =
            text.get(..LABEL.len()).is_some_and(|start| start.eq_ignore_ascii_case(LABEL));
        let label = text.get(LABEL.len()..).filter(|label| has_prefix && !label.is_empty());
        let label = label.ok_or_else(|| SpreadParseError(text.to_owned()))?;
        Ok(Self { label: label.to_owned() })
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{LABEL}{}", self.label)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_are_parsed_and_written() {
        let cases = [
            ("node.labels.zone==a", ConstraintKey::Label("zone".into()), true, "a"),
            ("node.labels.Zone == a b", ConstraintKey::Label("Zone".into()), true, "a b"),
            (" node.role!=manager ", ConstraintKey::Role, false, "manager"),
            ("Node.Hostname != n1", ConstraintKey::Hostname, false, "n1"),
            ("node.id==x!=y", ConstraintKey::Id, true, "x!=y"),
            ("node.ip!=192.0.2.0/24", ConstraintKey::Ip, false, "192.0.2.0/24"),
            ("node.platform.os==linux", ConstraintKey::Os, true, "linux"),
            ("node.Platform.Arch==x86_64", ConstraintKey::Architecture, true, "x86_64"),
            ("engine.labels.Disk==ssd", ConstraintKey::EngineLabel("Disk".into()), true, "ssd"),
        ];
        for (text, key, equal, value) in cases {
            let parsed: Constraint = text.parse().unwrap();
            assert_eq!(parsed, Constraint { key, equal, value: value.into() }, "{text}");
            assert_eq!(parsed.to_string().parse::<Constraint>().unwrap(), parsed);
        }
        assert_eq!(
            "node.role != manager".parse::<Constraint>().unwrap().to_string(),
            "node.role!=manager"
        );
    }

    #[test]
    fn invalid_constraints_are_rejected_with_a_remedy() {
        for text in ["", "node.role", "node.role=manager"] {
            let error = text.parse::<Constraint>().unwrap_err();
            assert_eq!(error, ConstraintParseError::NoOperator(text.into()));
        }
        assert_eq!(
            "node.id== ".parse::<Constraint>().unwrap_err(),
            ConstraintParseError::NoValue("node.id== ".into())
        );
        for text in ["node.labels.==a", "node.platform==linux", "==a", "engine.labels.==a"] {
            let error = text.parse::<Constraint>().unwrap_err().to_string();
            assert!(error.ends_with(KNOWN_KEYS), "{error}");
        }
        assert!(matches!(
            "node.role==boss".parse::<Constraint>(),
            Err(ConstraintParseError::UnknownRole(_))
        ));
        assert!(matches!(
            "node.ip==w1".parse::<Constraint>(),
            Err(ConstraintParseError::NoAddress(_))
        ));
    }

    #[test]
    fn only_node_labels_are_valid_spread_preferences() {
        let zone: Spread = "Node.Labels.Zone".parse().unwrap();
        assert_eq!((zone.label.as_str(), &*zone.to_string()), ("Zone", "node.labels.Zone"));
        for text in
            ["", "zone", "node.labels.", "node.id", "engine.labels.x", "node.label\u{e9}s.x"]
        {
            let error = text.parse::<Spread>().unwrap_err().to_string();
            assert!(error.contains(text) && error.contains("node.labels.zone"), "{error}");
        }
    }
}
