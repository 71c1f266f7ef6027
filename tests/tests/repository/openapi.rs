//! Checks `docs/openapi.json` against the source: the routes under `/mesh/` with their roles, and
//! the field names of the schemas. A schema has the name of its Rust type.
#![expect(clippy::unwrap_used, reason = "a test")]

use std::{collections::BTreeSet, fs};

use heck::ToUpperCamelCase as _;
use mesh_tests::manual::{files, root};
use serde_json::Value;

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

fn document() -> Value {
    serde_json::from_str(&read("docs/openapi.json")).unwrap()
}

fn assert_same(in_code: &BTreeSet<String>, listed: &BTreeSet<String>) {
    assert!(!in_code.is_empty(), "nothing was found in the source");
    let (missing, surplus) = (in_code - listed, listed - in_code);
    assert!(in_code == listed, "docs/openapi.json: add {missing:?}, remove {surplus:?}");
}

#[test]
fn it_has_exactly_the_routes_and_roles_of_the_router() {
    let table = read("control/api/server/src/routes.rs");
    let rows = table.split(" row(").skip(1).filter_map(|row| {
        let mut arguments = row.split(',').map(|argument| argument.trim().trim_matches('"'));
        let (method, path, role) = (arguments.next()?, arguments.next()?, arguments.next()?);
        path.starts_with("/mesh/").then(|| format!("{method} {path} for {role}").to_lowercase())
    });
    let mut listed = BTreeSet::new();
    for (path, operations) in document()["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let role = operation["x-role"].as_str().unwrap_or("no role");
            listed.insert(format!("{method} {path} for {role}"));
        }
    }
    assert_same(&rows.collect(), &listed);
}

/// Returns the JSON keys of the first struct called `name` in `source`, or none if there is none.
fn json_keys(source: &str, name: &str) -> Vec<String> {
    let Some((before, body)) = source.split_once(&format!("\npub struct {name} {{\n")) else {
        return Vec::new();
    };
    let is_pascal_case = before.rsplit("\n\n").next().unwrap().contains("\"PascalCase\"");
    let (mut keys, mut attributes) = (Vec::new(), String::new());
    let lines = body.lines().take_while(|line| *line != "}").map(str::trim);
    for line in lines.filter(|line| !line.starts_with("//")) {
        let Some((field, kind)) = line.trim_start_matches("pub ").split_once(": ") else {
            attributes.push_str(line);
            continue;
        };
        if attributes.contains("flatten") {
            keys.extend(json_keys(source, kind.trim_end_matches(',')));
        } else if let Some((_, renamed)) = attributes.split_once("rename = \"") {
            keys.extend(renamed.split('"').next().map(str::to_owned));
        } else {
            keys.push(if is_pascal_case { field.to_upper_camel_case() } else { field.to_owned() });
        }
        attributes.clear();
    }
    keys
}

#[test]
fn its_schemas_have_exactly_the_fields_of_their_structs() {
    let crates = ["control/api/types/src/*.rs", "dataplane/types/src/*.rs"];
    let paths = crates.iter().flat_map(|pattern| files(&[pattern]).unwrap());
    let source: String = paths.map(|path| read(&path)).collect();
    let (mut in_code, mut listed) = (BTreeSet::new(), BTreeSet::new());
    for (name, schema) in document()["components"]["schemas"].as_object().unwrap() {
        let properties = schema["properties"].as_object().into_iter().flatten();
        listed.extend(properties.map(|(key, _)| format!("{name}.{key}")));
        in_code.extend(json_keys(&source, name).iter().map(|key| format!("{name}.{key}")));
    }
    assert_same(&in_code, &listed);
}
