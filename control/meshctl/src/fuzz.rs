//! The entry points for `cargo xtask fuzz`.

use serde_json::json;

use crate::output::{Format, template::Template};

/// Parses a Compose file. If it is valid, prints it, parses the output and merges it with itself.
pub fn stack(data: &[u8]) {
    crate::stack::check_round_trip(data);
}

/// Parses a template and, if it is valid, renders it. Errors are allowed, but panics are not.
pub fn template(text: &str) {
    let Ok(template) = text.parse::<Template>() else { return };
    let object = json!({
        "ID": "abc", "Name": "web", "Replicas": 3, "Ports": ["80", "443"],
        "Labels": {"a": "b"}, "Spec": {"Labels": {}, "Mode": null, "Deep": [{"x": 1.5}, true]},
    });
    let _ = template.render(&object);
    let _ = template.render_heading(&object);
    let _ = text.parse::<Format>();
}
