//! Checks that `docs/labels.md` lists exactly the `mesh.*` labels that the product's code names.

use std::{collections::BTreeSet, fs};

use mesh_tests::manual::{files, root};

/// Returns the labels in `text` that stand alone between two `quote` characters.
fn quoted_labels(text: &str, quote: char) -> impl Iterator<Item = String> {
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    let is_label = move |piece: &&str| piece.strip_prefix("mesh.").is_some_and(is_name);
    text.split(quote).filter(is_label).map(str::to_owned)
}

#[test]
fn the_table_has_exactly_the_labels_of_the_code() {
    let read = |path: &str| fs::read_to_string(root().join(path)).unwrap();
    let mut in_code = BTreeSet::new();
    // Skip test code, which misspells labels on purpose.
    let sources = files(&["control/*.rs", "dataplane/*.rs", "dns/*.rs"]).unwrap();
    for path in sources.iter().filter(|path| !path.contains("tests")) {
        in_code.extend(quoted_labels(read(path).split("\nmod tests {").next().unwrap(), '"'));
    }
    let page = read("docs/labels.md");
    let first_cells = page.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next());
    let listed: BTreeSet<_> = first_cells.flat_map(|cell| quoted_labels(cell, '`')).collect();
    let (missing, surplus) = (&in_code - &listed, &listed - &in_code);
    assert!(in_code == listed, "docs/labels.md: add {missing:?}, remove {surplus:?}");
}
