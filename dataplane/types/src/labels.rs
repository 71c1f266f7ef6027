//! The labels that users put on objects.

use std::collections::BTreeMap;

/// User labels. They are sorted, so that equal sets serialize to equal bytes.
pub type Labels = BTreeMap<String, String>;
