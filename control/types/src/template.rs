//! Go templates in task specs, such as `{{.Task.Slot}}` in an environment variable, the host name
//! or a mount. They are validated when a service is created ([`validation_errors`]), and expanded
//! on the task's node ([`expand`]). A whole secret or config may also be a template
//! ([`expand_secret`]).
//!
//! The crate `gotmpl` executes the templates, and limits their nesting depth and `printf`'s field
//! widths. This module defines the available fields and functions, which are the same as Swarm's,
//! and limits the length of the result.

use core::fmt;
use std::{collections::BTreeMap, sync::Arc};

use gotmpl::{
    FuncMap, MissingKey, TemplateError, Value, ValueFunc,
    parse::{Expr, ListNode, Node, Parser, PipeNode, Pos, SmolStr},
};

pub use crate::plain_text::quoted;
use crate::{
    container::MountSource,
    ids::{NodeId, ServiceId, TaskId},
    labels::Labels,
    secret::SecretKind,
    spec::TaskSpec,
    task::TaskAssignment,
};

/// The maximum length of an expanded template, in bytes. It is the kernel's limit for one
/// environment variable.
const RESULT_MAX: usize = 128 * 1024;
/// The kernel's limit for the length of a host name.
const HOSTNAME_MAX: usize = 64;

/// The fields that a template may use. The keys below `Labels` are user-defined.
const FIELDS: &[&str] = &[
    "Node.Hostname",
    "Node.ID",
    "Node.Platform.Architecture",
    "Node.Platform.OS",
    "Service.ID",
    "Service.Labels",
    "Service.Name",
    "Task.ID",
    "Task.Name",
    "Task.Slot",
];

/// Go's own functions, and Swarm's `join`.
const FUNCTIONS: &[&str] = &[
    "and", "eq", "ge", "gt", "html", "index", "join", "js", "le", "len", "lt", "ne", "not", "or",
    "print", "printf", "println", "slice", "urlquery",
];

/// The functions whose result can be longer than their arguments.
const STRING_BUILDERS: &[&str] = &["html", "join", "js", "print", "printf", "println", "urlquery"];

/// The template functions that only secrets and configs may use. Each takes a name, and returns the
/// value of that config, environment variable or secret.
const LOOKUP_FUNCTIONS: &[&str] = &["config", "env", "secret"];
/// The maximum number of calls of [`LOOKUP_FUNCTIONS`] in one `{{…}}` action. It is limited because
/// their results are all in memory at once.
const LOOKUPS_MAX: usize = 16;
/// The maximum size of a result of `join` or `printf`, in bytes. Both can repeat a string many
/// times, and that string may be a whole secret or config.
const REPEATED_MAX: usize = 32 << 20;

/// The properties of a task's node that templates can use.
#[derive(Debug, Clone, Copy)]
pub struct NodeFacts<'a> {
    /// The node's host name.
    pub hostname: &'a str,
    /// The architecture as the kernel names it, such as `x86_64`.
    pub architecture: &'a str,
}

/// Whether the spec contains any template.
#[must_use]
pub fn has_any(spec: &TaskSpec) -> bool {
    let mut found = false;
    visit(&mut spec.clone(), &mut |_, text| found |= text.contains("{{"));
    found
}

/// Expands the templates in a task's spec.
///
/// # Errors
/// A message that names the first text that cannot be expanded, and the reason.
pub fn expand(task: &TaskAssignment, node: NodeFacts<'_>) -> Result<TaskSpec, String> {
    let mut spec = task.spec.clone();
    if !spec.container.templates {
        return Ok(spec);
    }
    if let Some(error) = expand_spec(&mut spec, &task_data(task, node)).into_iter().next() {
        return Err(error);
    }
    let original = &task.spec.container;
    let names = original.volumes_without_options().zip(spec.container.volumes_without_options());
    let plain = names.filter(|(name, _)| original.plain_volumes.contains(*name));
    spec.container.plain_volumes = plain.map(|(_, expanded)| expanded.clone()).collect();
    Ok(spec)
}

/// The properties of a task that templates can use.
#[derive(Debug, Clone, Copy)]
pub struct TaskFacts<'a> {
    /// The task's id.
    pub id: TaskId,
    /// The task's name, such as `web.2.` followed by the id.
    pub name: &'a str,
    /// The replica's number.
    pub slot: Option<u64>,
    /// The task's node.
    pub node: NodeId,
    /// The task's service.
    pub service: ServiceId,
    /// The service's name.
    pub service_name: &'a str,
    /// The service's labels.
    pub service_labels: &'a Labels,
}

impl TaskFacts<'_> {
    fn to_data(self, node: NodeFacts<'_>) -> Value {
        let slot = self.slot.map_or_else(|| self.node.to_string(), |slot| slot.to_string());
        let data = data(&[
            ("Service.ID", &self.service.to_string()),
            ("Service.Name", self.service_name),
            ("Node.ID", &self.node.to_string()),
            ("Node.Hostname", node.hostname),
            ("Node.Platform.OS", "linux"),
            ("Node.Platform.Architecture", node.architecture),
            ("Task.ID", &self.id.to_string()),
            ("Task.Name", self.name),
            ("Task.Slot", &slot),
        ]);
        with_labels(data, self.service_labels)
    }
}

/// The properties that all tasks of one slot share.
#[derive(Debug, Clone, Copy)]
pub struct SlotFacts<'a> {
    /// The replica's number. A global service has none.
    pub slot: Option<u64>,
    /// The slot's service.
    pub service: ServiceId,
    /// The service's name.
    pub service_name: &'a str,
    /// The service's labels.
    pub service_labels: &'a Labels,
}

/// What [`expand_for_slot`] leaves in place of a node's id, host name and architecture.
pub const NODE_FIELDS: [&str; 3] =
    ["{{.Node.ID}}", "{{.Node.Hostname}}", "{{.Node.Platform.Architecture}}"];

/// Expands a mount's source as far as its slot decides it. Returns `None` if it is invalid, or
/// differs from task to task.
#[must_use]
pub fn expand_for_slot(text: &str, facts: SlotFacts<'_>) -> Option<String> {
    const PATH_MAX: usize = 4096;
    let [node, hostname, architecture] = NODE_FIELDS;

    let slot = facts.slot.map_or_else(|| node.to_owned(), |slot| slot.to_string());
    let data = data(&[
        ("Service.ID", &facts.service.to_string()),
        ("Service.Name", facts.service_name),
        ("Node.ID", node),
        ("Node.Hostname", hostname),
        ("Node.Platform.OS", "linux"),
        ("Node.Platform.Architecture", architecture),
        ("Task.Slot", &slot),
    ]);
    render(text, &with_labels(data, facts.service_labels), FuncMap::new(), PATH_MAX).ok()
}

/// Builds the template data for a task on its node.
fn task_data(task: &TaskAssignment, node: NodeFacts<'_>) -> Value {
    let task = TaskFacts {
        id: task.id,
        name: &task.name,
        slot: task.slot,
        node: task.node,
        service: task.service,
        service_name: &task.service_name,
        service_labels: &task.service_labels,
    };
    task.to_data(node)
}

/// Whether a task's host name is a template, and so depends on its service and its node.
fn has_hostname_template(spec: &TaskSpec) -> bool {
    spec.container.templates && spec.hostname.as_ref().is_some_and(|name| name.contains("{{"))
}

/// The `--hostname` that [`expand`] gives a task. `None` if it is unset or invalid.
#[must_use]
pub fn hostname(spec: &TaskSpec, task: TaskFacts<'_>, node: NodeFacts<'_>) -> Option<String> {
    let text = spec.hostname.as_ref()?;
    let name = match has_hostname_template(spec) {
        true => render(text, &task.to_data(node), FuncMap::new(), HOSTNAME_MAX).ok()?,
        false => text.clone(),
    };
    is_hostname(&name).then_some(name)
}

/// Implements the template functions `env`, `secret` and `config`. It receives the function's name
/// and its argument.
pub type LookupFn = Arc<dyn Fn(&str, &str) -> Result<String, String> + Send + Sync>;

/// Expands a templated secret or config. The template functions `env`, `secret` and `config` call
/// `look_up`.
///
/// # Errors
/// A message with the position in the template and the reason.
pub fn expand_secret(
    text: &str,
    task: &TaskAssignment,
    node: NodeFacts<'_>,
    look_up: &LookupFn,
) -> Result<String, String> {
    let function = |name: &&'static str| {
        let (name, look_up) = (*name, Arc::clone(look_up));
        let call: ValueFunc = Arc::new(move |args| match args {
            [Value::String(key)] => look_up(name, key)
                .map(|text| Value::String(text.into()))
                .map_err(TemplateError::Exec),
            _ => Err(TemplateError::Exec(format!("use {name} \"NAME\""))),
        });
        (name.to_owned(), call)
    };
    let functions = LOOKUP_FUNCTIONS.iter().map(function).collect();
    render(text, &task_data(task, node), functions, SecretKind::Config.limit())
}

/// Validates a templated secret or config, as far as that is possible without a task. Returns the
/// error message if it is invalid.
#[must_use]
pub fn secret_template_error(text: &str) -> Option<String> {
    parse_and_validate(text, LOOKUP_FUNCTIONS).err()
}

/// Validates the templates of a service by expanding them with the service's name and labels and a
/// sample node and task. Each error names the text, the position in it and the reason.
#[must_use]
pub fn validation_errors(spec: &TaskSpec, service: &str, labels: &Labels) -> Vec<String> {
    if !spec.container.templates {
        return Vec::new();
    }
    const ID: &str = "0123456789abcdefghijklmno";
    let name = format!("{service}.1.{ID}");
    let data = data(&[
        ("Service.ID", ID),
        ("Service.Name", service),
        ("Node.ID", ID),
        ("Node.Hostname", "node"),
        ("Node.Platform.OS", "linux"),
        ("Node.Platform.Architecture", "x86_64"),
        ("Task.ID", ID),
        ("Task.Name", &name),
        ("Task.Slot", "1"),
    ]);
    expand_spec(&mut spec.clone(), &with_labels(data, labels))
}

fn expand_spec(spec: &mut TaskSpec, data: &Value) -> Vec<String> {
    let mut errors = Vec::new();
    visit(spec, &mut |setting, text| {
        if !text.contains("{{") {
            return;
        }
        match render(text, data, FuncMap::new(), RESULT_MAX) {
            Ok(expanded) if setting == HOSTNAME && !is_hostname(&expanded) => {
                let expanded: String = expanded.chars().take(HOSTNAME_MAX + 1).collect();
                errors.push(format!(
                    "{setting} `{text}` expands to `{}`: use 1 to {HOSTNAME_MAX} letters, digits, \
                     `-`, `_` and `.`",
                    expanded.escape_debug()
                ));
            }
            Ok(expanded) => *text = expanded,
            Err(reason) => errors.push(format!("template in {setting} {}: {reason}", quoted(text))),
        }
    });
    errors
}

fn is_hostname(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    !name.is_empty() && name.len() <= HOSTNAME_MAX && name.bytes().all(is_allowed)
}

const HOSTNAME: &str = "host name";

/// Calls `visitor` for each text that may contain templates, with a description for error messages.
fn visit(spec: &mut TaskSpec, visitor: &mut dyn FnMut(&str, &mut String)) {
    for entry in &mut spec.env {
        // As in Swarm, a variable's name is not expanded.
        if let Some((name, value)) = entry.split_once('=') {
            let (name, mut value) = (name.to_owned(), value.to_owned());
            visitor("environment variable", &mut value);
            *entry = format!("{name}={value}");
        }
    }
    if let Some(hostname) = &mut spec.hostname {
        visitor(HOSTNAME, hostname);
    }
    for mount in &mut spec.container.mounts {
        visitor("mount", &mut mount.target);
        match &mut mount.source {
            MountSource::Bind { path, .. } => visitor("mount", path),
            MountSource::Volume { name, options, labels, .. } => {
                name.iter_mut().for_each(|name| visitor("mount", name));
                let values = options.values_mut().chain(labels.values_mut());
                values.for_each(|value| visitor("mount", value));
            }
            MountSource::Tmpfs { .. } => {}
        }
    }
}

/// Builds nested maps from dotted paths.
fn data(fields: &[(&str, &str)]) -> BTreeMap<Arc<str>, Value> {
    let mut nested: BTreeMap<&str, Vec<(&str, &str)>> = BTreeMap::new();
    let mut map = BTreeMap::new();
    for (path, value) in fields {
        match path.split_once('.') {
            Some((first, rest)) => nested.entry(first).or_default().push((rest, value)),
            None => drop(map.insert((*path).into(), Value::String((*value).into()))),
        }
    }
    map.extend(nested.iter().map(|(k, fields)| ((*k).into(), Value::Map(data(fields).into()))));
    map
}

fn with_labels(mut data: BTreeMap<Arc<str>, Value>, labels: &Labels) -> Value {
    let label = |(key, value): (&String, &String)| {
        (Arc::from(key.as_str()), Value::String(value.as_str().into()))
    };
    if let Some(Value::Map(service)) = data.get_mut("Service") {
        let labels: BTreeMap<Arc<str>, Value> = labels.iter().map(label).collect();
        Arc::make_mut(service).insert("Labels".into(), Value::Map(labels.into()));
    }
    Value::Map(data.into())
}

/// Parses a template and checks that it uses only supported fields and functions. `extra` lists
/// functions that are allowed in addition to [`FUNCTIONS`].
fn parse_and_validate(text: &str, extra: &[&str]) -> Result<ListNode, String> {
    let (tree, defines) =
        Parser::new(text, "{{", "}}").and_then(Parser::parse).map_err(error_message)?;
    if let Some(define) = defines.first() {
        return Err(error_at(text, define.pos, "`define` and `block` are not supported"));
    }
    validate_list(&tree, extra).map_err(|(pos, reason)| error_at(text, pos, &reason))?;
    Ok(tree)
}

/// Expands a template. Fails if the result has more than `max_len` bytes.
fn render(
    text: &str,
    data: &Value,
    mut functions: FuncMap,
    max_len: usize,
) -> Result<String, String> {
    let extra: Vec<&str> = functions.keys().map(String::as_str).collect();
    let tree = parse_and_validate(text, &extra)?;
    functions.insert("join".to_owned(), Arc::new(join));
    functions.insert("index".to_owned(), Arc::new(index));
    functions.insert("printf".to_owned(), Arc::new(printf));
    let template = gotmpl::Template::new(NAME).funcs(functions).missing_key(MissingKey::Error);
    let template = template.max_range_iters(1).add_parse_tree(NAME, tree);
    let mut output = BoundedWriter(String::new(), max_len);
    match template.execute_template_fmt(&mut output, NAME, data) {
        Ok(()) => Ok(output.0),
        Err(_) if output.0.len() > max_len => {
            Err(format!("the result has more than {max_len} bytes"))
        }
        Err(error) => Err(error_message(error)),
    }
}

/// The name under which `gotmpl` knows the template. Our error messages leave it out.
const NAME: &str = "text";

/// A buffer with a size limit. The write that exceeds the limit is still appended, but fails.
struct BoundedWriter(String, usize);

impl fmt::Write for BoundedWriter {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.push_str(text);
        if self.0.len() > self.1 { Err(fmt::Error) } else { Ok(()) }
    }
}

/// Swarm's `join`, which takes the separator first.
fn join(args: &[Value]) -> gotmpl::Result<Value> {
    let Some((separator, texts)) = args.split_first() else {
        return Err(TemplateError::Exec("join needs a separator".to_owned()));
    };
    let separator = separator.to_string();
    check_repeated_size("join", separator.len(), texts.len())?;
    let texts: Vec<String> = texts.iter().map(ToString::to_string).collect();
    Ok(Value::String(texts.join(&separator).into()))
}

/// Go's `printf`, but it fails if the result could be too long. The estimate assumes that each `%`
/// verb prints the longest argument, or is padded to the maximum width.
fn printf(args: &[Value]) -> gotmpl::Result<Value> {
    if let [Value::String(format), values @ ..] = args {
        let lengths = values.iter().map(|value| value.to_string().len());
        check_repeated_size(
            "printf",
            lengths.fold(u16::MAX.into(), usize::max),
            format.matches('%').count(),
        )?;
    }
    // The `printf` of `gotmpl` can only be called from a template, so build a small template that
    // calls it.
    let names: Vec<Arc<str>> = (0..args.len()).map(|at| format!("a{at}").into()).collect();
    let call = format!("{{{{printf .{}}}}}", names.join(" ."));
    let data: BTreeMap<_, _> = names.into_iter().zip(args.iter().cloned()).collect();
    gotmpl::execute(&call, &Value::Map(data.into())).map(|output| Value::String(output.into()))
}

fn check_repeated_size(function: &str, bytes: usize, times: usize) -> gotmpl::Result<()> {
    if bytes.saturating_mul(times) > REPEATED_MAX {
        let reason =
            format!("{function} could produce more than {REPEATED_MAX} bytes: split it up");
        return Err(TemplateError::Exec(reason));
    }
    Ok(())
}

/// Go's `index`, for labels only, since there are no lists. As in Go, a missing key gives an empty
/// string.
fn index(args: &[Value]) -> gotmpl::Result<Value> {
    match args {
        [Value::Map(labels), Value::String(key)] => {
            Ok(labels.get(key).cloned().unwrap_or_else(|| Value::String("".into())))
        }
        _ => Err(TemplateError::Exec("use index .Service.Labels \"KEY\"".to_owned())),
    }
}

fn error_message(error: TemplateError) -> String {
    match error {
        TemplateError::Parse { line, col, message, .. }
        | TemplateError::Lex { line, col, message, .. } => {
            format!("line {line}, column {col}: {message}")
        }
        other => other.to_string(),
    }
}

fn error_at(text: &str, pos: Pos, reason: &str) -> String {
    let before = text.get(..pos.offset).unwrap_or(text);
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    format!("line {}, column {column}: {reason}", before.matches('\n').count() + 1)
}

type ValidationError = (Pos, String);

/// Validates fields and functions in all branches, including branches that are not taken.
fn validate_list(nodes: &ListNode, extra: &[&str]) -> Result<(), ValidationError> {
    let unsupported = |pos: Pos, word: &str| {
        Err((pos, format!("`{word}` is not supported: these templates have no lists")))
    };
    nodes.nodes.iter().try_for_each(|node| match node {
        Node::Text(_) => Ok(()),
        Node::List(inner) => validate_list(inner, extra),
        Node::Action(action) => validate_pipe(&action.pipe, extra),
        Node::If(branch) => {
            validate_pipe(&branch.pipe, extra)?;
            validate_list(&branch.body, extra)?;
            branch.else_body.iter().try_for_each(|body| validate_list(body, extra))
        }
        Node::Range(branch) => unsupported(branch.pos, "range"),
        Node::With(branch) => unsupported(branch.pos, "with"),
        Node::Template(template) => unsupported(template.pos, "template"),
        Node::Define(define) => unsupported(define.pos, "define"),
        Node::Break(pos) | Node::Continue(pos) => unsupported(*pos, "break"),
    })
}

/// Validates the pipeline of one `{{…}}` action. It may make at most one call to any of
/// [`STRING_BUILDERS`], and may not declare variables. Otherwise a short template could exhaust the
/// memory.
fn validate_pipe(pipe: &PipeNode, extra: &[&str]) -> Result<(), ValidationError> {
    if !pipe.decl.is_empty() {
        return Err((pipe.pos, "variables are not supported".to_owned()));
    }
    if calls(pipe, STRING_BUILDERS) > 1 {
        return Err((pipe.pos, format!("use one of {} at a time", STRING_BUILDERS.join(", "))));
    }
    if calls(pipe, extra) > LOOKUPS_MAX {
        let reason = format!("use at most {LOOKUPS_MAX} of {} at a time", extra.join(", "));
        return Err((pipe.pos, reason));
    }
    let mut args = pipe.commands.iter().flat_map(|command| &command.args);
    args.try_for_each(|expr| validate_expression(expr, extra))
}

/// Counts the calls of any of these functions in a pipeline.
fn calls(pipe: &PipeNode, functions: &[&str]) -> usize {
    fn count(expr: &Expr, functions: &[&str]) -> usize {
        match expr {
            Expr::Identifier(_, name) => usize::from(functions.contains(&name.as_str())),
            Expr::Pipe(_, inner) => calls(inner, functions),
            Expr::Chain(_, inner, _) => count(inner, functions),
            _ => 0,
        }
    }
    pipe.commands.iter().flat_map(|command| &command.args).map(|expr| count(expr, functions)).sum()
}

fn validate_expression(expr: &Expr, extra: &[&str]) -> Result<(), ValidationError> {
    match expr {
        Expr::Field(pos, path) => validate_field(*pos, path),
        Expr::Variable(pos, name, path) if name == "$" && !path.is_empty() => {
            validate_field(*pos, path)
        }
        Expr::Identifier(pos, name)
            if !FUNCTIONS.contains(&name.as_str()) && !extra.contains(&name.as_str()) =>
        {
            let known = [FUNCTIONS, extra].concat().join(", ");
            Err((*pos, format!("there is no function `{name}`; use one of: {known}")))
        }
        Expr::Pipe(_, inner) => validate_pipe(inner, extra),
        Expr::Chain(_, inner, _) => validate_expression(inner, extra),
        _ => Ok(()),
    }
}

fn validate_field(pos: Pos, path: &[SmolStr]) -> Result<(), ValidationError> {
    let path: Vec<&str> = path.iter().map(SmolStr::as_str).collect();
    let path = path.join(".");
    let labels = path.strip_prefix("Service.Labels").is_some_and(|key| key.starts_with('.'));
    if labels || FIELDS.contains(&path.as_str()) {
        return Ok(());
    }
    let known: Vec<String> = FIELDS.iter().map(|field| format!(".{field}")).collect();
    Err((pos, format!("there is no field `.{path}`; use one of: {}", known.join(" "))))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        container::{Container, Mount},
        fixtures::assignment,
        ids::{NodeId, ServiceId},
    };

    fn task(env: &[&str], hostname: &str) -> TaskAssignment {
        let mount = Mount {
            target: "/data/{{.Task.Slot}}".to_owned(),
            read_only: false,
            source: MountSource::Bind {
                path: "/srv/{{.Service.Name}}".to_owned(),
                propagation: None,
                non_recursive: false,
                create: false,
                writable_below: false,
            },
        };
        let spec = TaskSpec {
            env: env.iter().map(|entry| (*entry).to_owned()).collect(),
            hostname: (!hostname.is_empty()).then(|| hostname.to_owned()),
            container: Container { templates: true, mounts: vec![mount], ..Container::default() },
            ..TaskSpec::default()
        };
        TaskAssignment {
            service: ServiceId::from_bits(2),
            service_labels: Labels::from([("a.b".to_owned(), "c".to_owned())]),
            slot: Some(2),
            node: NodeId::from_bits(3),
            ..assignment(1, spec)
        }
    }

    fn expanded(task: &TaskAssignment) -> Result<TaskSpec, String> {
        expand(task, NodeFacts { hostname: "w1", architecture: "x86_64" })
    }

    fn value(template: &str) -> Result<String, String> {
        let env = expanded(&task(&[&format!("A={template}")], ""))?.env.remove(0);
        Ok(env.trim_start_matches("A=").to_owned())
    }

    #[test]
    fn fields_expand_as_in_swarm() {
        for (template, expected) in [
            ("plain", "plain"),
            ("{{.Service.Name}}-{{ .Task.Slot }}@{{.Node.Hostname}}", "web-2@w1"),
            ("{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}", "linux/x86_64"),
            ("{{.Task.Name}} {{.Task.ID}}", "web.1.x 0000000000000000000000001"),
            ("{{.Service.ID}}", "0000000000000000000000002"),
            ("{{$.Node.ID}}", "0000000000000000000000003"),
            ("{{index .Service.Labels \"a.b\"}}", "c"),
            ("[{{index .Service.Labels \"none\"}}]", "[]"),
            ("{{join \"-\" .Service.Name .Task.Slot}}", "web-2"),
            ("{{if eq .Task.Slot \"1\"}}first{{else}}other{{end}}", "other"),
            ("{{printf \"%s/%s\" .Node.Hostname .Task.Slot}}", "w1/2"),
        ] {
            assert_eq!(value(template).as_deref(), Ok(expected), "{template}");
        }
        let spec = expanded(&task(&["{{.Task.Slot}}=x", "B"], "{{.Node.Hostname}}")).unwrap();
        assert_eq!(spec.env, ["{{.Task.Slot}}=x", "B"], "names must not be expanded");
        assert_eq!(spec.hostname.as_deref(), Some("w1"));
        let mount = &spec.container.mounts[0];
        assert_eq!(mount.target, "/data/2");
        assert!(matches!(&mount.source, MountSource::Bind { path, .. } if path == "/srv/web"));
    }

    #[test]
    fn services_of_release_1_are_not_expanded() {
        let mut task = task(&["A={{.Task.Slot}}", "B={{"], "");
        task.spec.container = Container::default();
        assert!(has_any(&task.spec));
        assert_eq!(expanded(&task).unwrap(), task.spec);
        assert!(validation_errors(&task.spec, "web", &Labels::new()).is_empty());
    }

    #[test]
    fn errors_give_a_position_and_a_remedy() {
        let errors = |env: &str, hostname: &str| {
            let task = task(&[env], hostname);
            validation_errors(&task.spec, &task.service_name, &task.service_labels).join("; ")
        };
        assert_eq!(errors("A={{.Task.Slot}}", "{{.Task.Name}}"), "");
        for (env, hostname, position, fragment) in [
            ("A=x {{.Task.Slto}}", "", "column 5", "no field `.Task.Slto`; use one of: .Node"),
            ("A={{if false}}{{.Node.Labels.x}}{{end}}", "", "column 15", "`.Node.Labels.x`"),
            ("A={{.Task.Slot", "", "column 1", "unclosed action"),
            ("A={{env \"X\"}}", "", "column 3", "no function `env`; use one of: and"),
            ("A={{range .Service.Labels}}{{end}}", "", "column", "`range` is not supported"),
            ("A={{$a := `x`}}", "", "column", "variables are not supported"),
            ("A={{print (print `a` `a`)}}", "", "column", "use one of html, join"),
            ("A={{define \"x\"}}{{end}}", "", "column", "not supported"),
            ("A={{.Service.Labels.none}}", "", "`{{.Service.Labels.none}}`", "no entry for key"),
            ("A=1", "{{.Service.ID}}{{.Service.ID}}{{.Service.ID}}", "host name", "1 to 64"),
            ("A=1", "a b{{.Task.Slot}}", "`a b1`", "letters"),
        ] {
            let reported = errors(env, hostname);
            assert!(
                reported.contains(position) && reported.contains(fragment),
                "{env} {hostname}: {reported}"
            );
        }
    }

    #[test]
    fn templated_secrets_and_configs_can_do_lookups() {
        let look_up: LookupFn = Arc::new(|function, key| match key {
            "none" => Err(format!("no {function} none")),
            "big" => Ok("x".repeat(500 << 10)),
            _ => Ok(format!("<{function} {key}>")),
        });
        let node = NodeFacts { hostname: "w1", architecture: "x86_64" };
        let expanded = |text: &str| expand_secret(text, &task(&[], ""), node, &look_up);
        let text =
            "{{env \"A\"}} {{secret \"key\"}} {{.Task.Slot}} {{if eq (env \"A\") \"b\"}}c{{end}}";
        assert_eq!(expanded(text).as_deref(), Ok("<env A> <secret key> 2 "));
        assert_eq!(secret_template_error(text), None);
        for (text, expected) in [
            ("{{secret \"pw\" | urlquery}}", "%3Csecret+pw%3E"),
            ("{{or (env \"A\") (env \"B\")}}", "<env A>"),
            ("{{printf \"%s:%s\" (env \"A\") (secret \"pw\")}}", "<env A>:<secret pw>"),
        ] {
            assert_eq!(
                expanded(text).map(|expanded| expanded.replace("%20", "+")).as_deref(),
                Ok(expected)
            );
        }
        let many = format!("{{{{or {}}}}}", "(env \"A\") ".repeat(LOOKUPS_MAX + 1));
        let joined = format!("{{{{join (env \"big\") {}}}}}", "1 ".repeat(100));
        let printed = format!("{{{{printf \"{}\" (env \"big\")}}}}", "%[1]s".repeat(100));
        for (text, fragment) in [
            ("{{secret \"none\"}}", "no secret none"),
            ("{{secret}}", "use secret"),
            ("{{config \"big\"}}{{config \"big\"}}{{config \"big\"}}", "more than 1024000 bytes"),
            ("{{env \"A\" | js | js}}", "use one of html"),
            (&many, "at most 16 of config, env, secret"),
            (&joined, "join could produce more than"),
            (&printed, "printf could produce more than"),
            ("{{nosuch \"a\"}}", "no function `nosuch`"),
        ] {
            assert!(expanded(text).unwrap_err().contains(fragment), "{text}: {:?}", expanded(text));
        }
        assert!(
            secret_template_error("a\n{{range .Service.Labels}}{{end}}")
                .unwrap()
                .starts_with("line 2")
        );
    }

    #[test]
    fn results_are_bounded() {
        let wide = "{{printf \"%65000d\" 1}}".repeat(3);
        assert!(value(&wide).unwrap_err().contains("more than 131072 bytes"));
        assert!(value(&format!("{{{{{}1{}}}}}", "(".repeat(5000), ")".repeat(5000))).is_err());
    }

    proptest! {
        #[test]
        fn no_template_panics(
            text in "(\\{\\{|\\}\\}|\\.Task\\.Slot|if |end|index |[a-z. |$()\"0-9{}-]){0,24}",
        ) {
            let task = task(&[&format!("A={text}")], &text);
            let _ = expanded(&task);
            let _ = validation_errors(&task.spec, "web", &Labels::new());
        }

        #[test]
        fn text_without_braces_is_unchanged(text in "[^{]*") {
            prop_assert_eq!(value(&text), Ok(text.trim_start_matches("A=").to_owned()));
        }
    }
}
