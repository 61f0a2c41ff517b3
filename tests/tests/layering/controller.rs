//! The controller's folders are layers, and none uses one above it.

use std::path::Path;

use super::sources;

/// From the bottom.
const LAYERS: [&str; 4] = ["base", "work", "handlers", "adapters"];
/// The crate's root re-exports these from the top layer.
const EXPORTS: [&str; 4] = ["http", "monitoring", "server", "simulation"];

fn code(layer: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/services/controller/src");
    let text = sources(&folder.join(layer)) + &sources(&folder.join(format!("{layer}.rs")));
    let lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    lines.collect::<Vec<_>>().join("\n")
}

/// The first names of the paths that begin at the crate's root, or may reach it.
fn roots(code: &str) -> Vec<&str> {
    let is_name = |c: char| c.is_alphanumeric() || c == '_';
    let starts = ["crate::", "super::"].map(|start| code.split(start).skip(1));
    let paths = starts
        .into_iter()
        .flatten()
        .flat_map(|rest| match rest.strip_prefix('{') {
            Some(group) => group.split(';').next().unwrap().split(',').collect(),
            None => vec![rest],
        });
    paths
        .filter_map(|path| path.trim_start().split(|c| !is_name(c)).next())
        .collect()
}

/// A method of `Controller` can be called without an import.
fn methods(code: &str) -> Vec<&str> {
    let blocks = code.split("\nimpl Controller {").skip(1);
    let functions = blocks.flat_map(|block| block.split("\n}").next().unwrap().split(" fn ").skip(1));
    functions
        .filter_map(|rest| rest.split(['(', '<']).next())
        .collect()
}

#[test]
fn no_layer_of_the_controller_uses_one_above_it() {
    let (code, mut violations) = (LAYERS.map(code), Vec::new());
    for (level, layer) in LAYERS.iter().enumerate().take(LAYERS.len() - 1) {
        let own = &code[level];
        assert!(roots(own).contains(&"base"), "{layer} was not read");
        let is_above = |root: &&str| LAYERS[level + 1..].contains(root) || EXPORTS.contains(root);
        let imported = roots(own).into_iter().filter(is_above);
        let is_called = |name: &&str| {
            let receivers = ["controller.", "self.0.", "Controller::"];
            let joined = own.split_whitespace().collect::<String>();
            receivers
                .iter()
                .any(|it| joined.contains(&format!("{it}{name}(")))
        };
        let called = code[level + 1..]
            .iter()
            .flat_map(|it| methods(it))
            .filter(is_called);
        violations.extend(imported.chain(called).map(|name| format!("{layer} uses {name}")));
    }
    assert!(violations.is_empty(), "{violations:#?}");
}
