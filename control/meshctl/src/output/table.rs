//! The rows of a list, and the formats in which they are printed.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use serde_json::{Map, Value};

use super::{
    Format, Tint,
    escape::{escaped, escaped_fields},
    on_stdout, template, verbatim,
};
use crate::usage::Usage;

/// A column: its heading, and its name in JSON and templates.
type Column = (&'static str, &'static str);

/// A table with named columns.
#[derive(Debug)]
pub(crate) struct Table {
    columns: Vec<Column>,
    /// Extra fields that appear only in JSON and templates.
    extra: Vec<Column>,
    rows: Vec<Row>,
}

#[derive(Debug)]
struct Row {
    cells: Vec<Value>,
    labels: Option<Map<String, Value>>,
}

impl Table {
    pub(crate) fn new(columns: &[Column]) -> Self {
        Self::with_extra(columns, &[])
    }

    /// Creates a table with extra fields that appear only in JSON and templates.
    pub(crate) fn with_extra(columns: &[Column], extra: &[Column]) -> Self {
        Self { columns: columns.to_vec(), extra: extra.to_vec(), rows: Vec::new() }
    }

    pub(crate) fn row(&mut self, cells: Vec<String>) {
        self.values(cells.into_iter().map(Value::String).collect());
    }

    /// Adds a row whose cells may be any JSON values.
    pub(crate) fn values(&mut self, cells: Vec<Value>) {
        debug_assert_eq!(cells.len(), self.columns.len() + self.extra.len());
        self.rows.push(Row { cells, labels: None });
    }

    /// Adds a row with labels, which a template can read with `.Label "key"`.
    pub(crate) fn labelled(&mut self, cells: Vec<Value>, labels: &mesh_api::Map) {
        self.values(cells);
        if let Some(row) = self.rows.last_mut() {
            row.labels = Some(labels.iter().map(|(k, v)| (k.clone(), v.as_str().into())).collect());
        }
    }

    /// Refuses a template that does not fit the columns. A slow command calls this first.
    pub(crate) fn check(&self, format: &Format) -> Result<()> {
        self.lines(format, false).map(drop)
    }

    pub(crate) fn print(&self, format: &Format) -> Result<()> {
        self.lines(format, on_stdout())?.iter().try_for_each(verbatim)
    }

    fn lines(&self, format: &Format, colours: bool) -> Result<Vec<String>> {
        let usage_error = |text: String| Usage(format!("--format: {text}"));
        let mut objects = self.rows.iter().map(|row| Value::Object(self.object(row, true)));
        match format {
            Format::Table => Ok(self.table(colours)),
            Format::Json => Ok(self
                .rows
                .iter()
                .map(|row| Value::Object(self.object(row, false)).to_string())
                .collect()),
            Format::Rows(template) => {
                template
                    .check_fields(&self.valid_fields(), &self.field_names())
                    .map_err(usage_error)?;
                let rendered = objects.map(|object| template.render(&object));
                rendered.collect::<Result<_, _>>().map_err(|err| usage_error(err).into())
            }
            Format::TableOf(template) => {
                template
                    .check_fields(&self.valid_fields(), &self.field_names())
                    .map_err(usage_error)?;
                let heading = template.render_heading(&self.headings()).map_err(usage_error)?;
                let mut lines = vec![split(&heading)];
                if let Err(err) = objects.try_for_each(|object| {
                    // The rendered text is split into cells at tabs and into rows at newlines, so
                    // those characters must be escaped in the data.
                    let rendered = template.render(&escaped_fields(&object))?;
                    lines.extend(rendered.split('\n').map(split));
                    Ok(())
                }) {
                    bail!(usage_error(err));
                }
                Ok(aligned(&lines, |_, _, _| None))
            }
        }
    }

    fn all_columns(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().chain(&self.extra)
    }

    fn object(&self, row: &Row, for_templates: bool) -> Map<String, Value> {
        let keys = self.all_columns().map(|(_, key)| (*key).to_owned());
        let mut fields: Map<_, _> = keys.zip(row.cells.iter().cloned()).collect();
        if let (Some(labels), true) = (&row.labels, for_templates) {
            fields.insert(template::LABEL_MAP.to_owned(), Value::Object(labels.clone()));
        }
        fields
    }

    fn headings(&self) -> Value {
        let heading = |(heading, key): &Column| ((*key).to_owned(), Value::from(*heading));
        let mut headings: Map<_, _> = self.all_columns().map(heading).collect();
        headings.insert(template::LABEL_MAP.to_owned(), Value::Object(Map::new()));
        Value::Object(headings)
    }

    fn field_names(&self) -> BTreeSet<String> {
        self.all_columns().map(|(_, key)| (*key).to_owned()).collect()
    }

    fn valid_fields(&self) -> BTreeSet<String> {
        let mut valid_fields = self.field_names();
        if valid_fields.contains("Labels") {
            valid_fields.insert("Label".to_owned());
        }
        valid_fields
    }

    fn table(&self, colours: bool) -> Vec<String> {
        let texts = |cells: &[Value]| cells.iter().take(self.columns.len()).map(text).collect();
        let mut lines: Vec<Vec<String>> =
            vec![self.columns.iter().map(|(heading, _)| (*heading).to_owned()).collect()];
        lines.extend(self.rows.iter().map(|row| texts(&row.cells)));
        aligned(&lines, |line, column, cell| {
            let (_, key) = self.columns.get(column)?;
            (colours && line > 0).then(|| Tint::for_cell(key, cell)).flatten()
        })
    }
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn split(line: &str) -> Vec<String> {
    line.split('\t').map(str::to_owned).collect()
}

/// Aligns cells in columns. A column is 3 spaces wider than its widest cell and at least 10 wide.
/// The last column is not padded. Cells are escaped, so the lines are ready for [`verbatim`].
pub(crate) fn aligned(
    lines: &[Vec<String>],
    tint: impl Fn(usize, usize, &str) -> Option<Tint>,
) -> Vec<String> {
    let lines: Vec<Vec<String>> =
        lines.iter().map(|line| line.iter().map(|cell| escaped(cell)).collect()).collect();
    let width = |column: usize| {
        let cells = lines.iter().filter(|line| line.len() > column + 1);
        cells.map(|line| line[column].chars().count() + 3).max().unwrap_or(0).max(10)
    };
    let columns = lines.iter().map(Vec::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let padded = |index: usize, line: &Vec<String>| {
        let mut rendered = String::new();
        for (column, cell) in line.iter().enumerate() {
            match tint(index, column, cell) {
                Some(tint) => rendered.push_str(&tint.paint(cell)),
                None => rendered.push_str(cell),
            }
            if column + 1 < line.len() {
                rendered.push_str(&" ".repeat(widths[column].saturating_sub(cell.chars().count())));
            }
        }
        rendered
    };
    lines.iter().enumerate().map(|(index, line)| padded(index, line)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const COLUMNS: &[Column] = &[("ID", "ID"), ("LONG NAME", "Name"), ("PORTS", "Ports")];

    fn table() -> Table {
        let mut table = Table::new(COLUMNS);
        table.row(vec!["abcdefghijkl".into(), "w".into(), String::new()]);
        table.row(vec!["x".into(), "web".into(), "*:80->80/tcp".into()]);
        table
    }

    fn lines(table: &Table, format: &str) -> Vec<String> {
        table.lines(&format.parse().unwrap(), false).unwrap()
    }

    #[test]
    fn tables_are_aligned_like_docker() {
        let expected = [
            "ID             LONG NAME   PORTS",
            "abcdefghijkl   w           ",
            "x              web         *:80->80/tcp",
        ];
        assert_eq!(lines(&table(), "table"), expected);
        let json = lines(&table(), "json");
        assert_eq!(json[1], r#"{"ID":"x","Name":"web","Ports":"*:80->80/tcp"}"#);
        assert_eq!(lines(&Table::new(&[("NAME", "Name"), ("X", "X")]), "table"), ["NAME      X"]);
    }

    #[test]
    fn templates_make_lines_and_tables() {
        assert_eq!(lines(&table(), "{{.Name}}={{.ID}}"), ["w=abcdefghijkl", "web=x"]);
        let expected = ["LONG NAME   ID", "W           abc", "WEB         x"];
        assert_eq!(lines(&table(), r"table {{upper .Name}}\t{{truncate .ID 3}}"), expected);
        assert_eq!(lines(&Table::new(COLUMNS), "table {{.Ports}}"), ["PORTS"]);
        assert_eq!(lines(&Table::new(COLUMNS), "{{.Ports}}"), [""; 0]);
    }

    #[test]
    fn fields_that_do_not_exist_are_refused_even_without_rows() {
        let err = Table::new(COLUMNS).lines(&"{{.Nam}}".parse().unwrap(), false).unwrap_err();
        assert!(err.is::<Usage>());
        let fragment = "there is no field `.Nam` here; did you mean `.Name`?; available: .ID .Name \
                    .Ports";
        assert!(err.to_string().contains(fragment), "{err}");
    }

    #[test]
    fn more_fields_are_in_json_and_templates() {
        let mut table =
            Table::with_extra(&[("NAME", "Name")], &[("SELF", "Self"), ("L", "Labels")]);
        let labels = mesh_api::Map::from([("a".to_owned(), "b".to_owned())]);
        table.labelled(vec![json!("m1"), json!(true), json!("a=b")], &labels);
        assert_eq!(lines(&table, "table"), ["NAME", "m1"]);
        assert_eq!(lines(&table, "json"), [r#"{"Labels":"a=b","Name":"m1","Self":true}"#]);
        let rendered = lines(&table, r#"{{if .Self}}*{{end}}{{.Labels}} {{.Label "a"}}"#);
        assert_eq!(rendered, ["*a=b b"]);
        assert_eq!(
            lines(&table, r#"table {{.Self}}\t{{.Label "a"}}"#),
            ["SELF      ", "true      b"]
        );
    }

    #[test]
    fn a_cell_cannot_forge_rows_but_scripts_get_its_bytes() {
        let mut table = Table::new(COLUMNS);
        table.row(vec!["a\nb\tc\x1b[A".into(), "w".into(), "p".into()]);
        let expected = ["ID              LONG NAME   PORTS", r"a\nb\tc\x1b[A   w           p"];
        assert_eq!(lines(&table, "table"), expected);
        assert_eq!(lines(&table, r"table {{.ID}}\t{{.Name}}\t{{.Ports}}"), expected);
        assert_eq!(lines(&table, "{{.ID}}"), ["a\nb\tc\x1b[A"]);
        assert!(lines(&table, "json")[0].contains(r#""a\nb\tc\u001b[A""#));
    }

    #[test]
    fn colours_do_not_move_columns() {
        let mut table = Table::new(&[("STATUS", "Status"), ("NAME", "Name")]);
        table.row(vec!["Down".into(), "w1".into()]);
        let lines = table.lines(&Format::Table, true).unwrap();
        assert_eq!(lines, ["STATUS    NAME", "\u{1b}[31mDown\u{1b}[0m      w1"]);
    }
}
