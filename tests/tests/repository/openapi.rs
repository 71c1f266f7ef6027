//! Checks `docs/openapi.json` against the source: the routes under `/mesh/` with their roles and
//! parameters, and the fields and values of the schemas. A schema has the name of its Rust type.

use std::{collections::BTreeSet, fs};

use heck::{ToSnakeCase as _, ToUpperCamelCase as _};
use mesh_tests::manual::{files, root};
use serde_json::Value;

const TYPES: &[&str] =
    &["control/api/types/src/*.rs", "control/types/src/*.rs", "dataplane/types/src/*.rs"];
const SERVER: &str = "control/api/server/src";

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

fn read_all(patterns: &[&str]) -> String {
    patterns.iter().flat_map(|pattern| files(&[pattern]).unwrap()).map(|path| read(&path)).collect()
}

fn document() -> Value {
    serde_json::from_str(&read("docs/openapi.json")).unwrap()
}

fn assert_same(in_code: &BTreeSet<String>, listed: &BTreeSet<String>) {
    assert!(!in_code.is_empty(), "nothing was found in the source");
    let (missing, surplus) = (in_code - listed, listed - in_code);
    assert!(in_code == listed, "docs/openapi.json: add {missing:?}, remove {surplus:?}");
}

struct Route {
    method: String,
    path: String,
    role: String,
    handler: String,
}

fn routes() -> Vec<Route> {
    let table = read(&format!("{SERVER}/routes.rs"));
    let rows = table.split(" row(").skip(1).filter_map(|row| {
        let mut arguments =
            row.split(',').map(|it| it.trim().trim_matches(['"', ')']).to_lowercase());
        let (method, path, role) = (arguments.next()?, arguments.next()?, arguments.next()?);
        Some(Route { method, path, role, handler: arguments.nth(2)? })
    });
    rows.filter(|route| route.path.starts_with("/mesh/")).collect()
}

#[test]
fn it_has_exactly_the_routes_and_roles_of_the_router() {
    let rows = routes().into_iter().map(|it| format!("{} {} for {}", it.method, it.path, it.role));
    let mut listed = BTreeSet::new();
    for (path, operations) in document()["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let role = operation["x-role"].as_str().unwrap_or("no role");
            listed.insert(format!("{method} {path} for {role}"));
        }
    }
    assert_same(&rows.collect(), &listed);
}

/// A parameter that a handler itself reads must be listed. One that is listed may be read by any
/// function of the handler's module.
#[test]
fn it_has_the_query_parameters_of_the_handlers() {
    let document = document();
    let (mut in_code, mut listed) = (BTreeSet::new(), BTreeSet::new());
    for Route { method, path, handler, .. } in routes() {
        let parts = Vec::from_iter(handler.trim_start_matches("super::").split("::"));
        let source = read_all(&[&format!("{SERVER}/*{}*", parts[0])]);
        let (_, rest) =
            source.split_once(&format!("async fn {}(", parts[parts.len() - 1])).unwrap();
        let calls = rest.split("\n}").next().unwrap().split("params.").skip(1);
        let mut names = Vec::from_iter(calls.filter_map(|call| match call.split_once('(')? {
            (name @ ("version" | "filters"), _) => Some(name),
            (_, arguments) => arguments.strip_prefix('"')?.split('"').next(),
        }));
        let parameters = document["paths"][&path][&method]["parameters"].as_array();
        for parameter in parameters.into_iter().flatten().filter(|it| it["in"] == "query") {
            let name = parameter["name"].as_str().unwrap();
            names.extend(source.contains(&format!("{name:?}")).then_some(name));
            listed.insert(format!("{method} {path}?{name}"));
        }
        in_code.extend(names.iter().map(|name| format!("{method} {path}?{name}")));
    }
    assert_same(&in_code, &listed);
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
    let source = read_all(TYPES);
    let (mut in_code, mut listed) = (BTreeSet::new(), BTreeSet::new());
    for (name, schema) in document()["components"]["schemas"].as_object().unwrap() {
        let properties = schema["properties"].as_object().into_iter().flatten();
        listed.extend(properties.map(|(key, _)| format!("{name}.{key}")));
        in_code.extend(json_keys(&source, name).iter().map(|key| format!("{name}.{key}")));
    }
    assert_same(&in_code, &listed);
}

#[test]
fn its_schemas_have_exactly_the_values_of_their_enums() {
    let source = read_all(TYPES);
    let (mut in_code, mut listed) = (BTreeSet::new(), BTreeSet::new());
    for (name, schema) in document()["components"]["schemas"].as_object().unwrap() {
        let Some(values) = schema["enum"].as_array() else { continue };
        listed.extend(values.iter().map(|value| format!("{name}.{}", value.as_str().unwrap())));
        let (_, body) = source.split_once(&format!("\npub enum {name} {{\n")).unwrap();
        let lines = body.lines().take_while(|line| *line != "}").map(str::trim);
        let variants = lines.filter(|line| line.starts_with(char::is_uppercase));
        let variants = variants.filter_map(|line| line.split([',', ' ']).next());
        in_code.extend(variants.map(|variant| format!("{name}.{}", variant.to_snake_case())));
    }
    assert_same(&in_code, &listed);
}
