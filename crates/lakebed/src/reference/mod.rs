//! Generates `docs/reference/` from the code. The tests fail when a page is stale.

mod cli;
mod configuration;
mod metrics;
mod quoted;

use std::fs;
use std::path::Path;

const UPDATE: &str = "LAKEBED_UPDATE_DOCS=1 ./test --lib reference";

fn check(name: &str, page: &str) {
    check_file(
        name,
        format!("<!-- Generated from the code by: {UPDATE} -->\n\n{page}"),
    );
}

fn check_file(name: &str, expected: String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../docs/reference")
        .join(name);
    if std::env::var_os("LAKEBED_UPDATE_DOCS").is_some_and(|value| value == "1") {
        fs::write(&path, &expected).unwrap();
    }
    assert!(
        fs::read_to_string(&path).is_ok_and(|page| page == expected),
        "docs/reference/{name} is stale; run: {UPDATE}"
    );
}

/// A row of a Markdown table.
fn row(cells: [&str; 3]) -> String {
    let cells = cells.map(|cell| {
        cell.split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .replace('|', "\\|")
    });
    format!("| {} |\n", cells.join(" | "))
}

#[test]
fn the_command_line_reference_is_current() {
    check("cli.md", &cli::page());
}

#[test]
fn the_configuration_reference_is_current() {
    check("configuration.md", &configuration::page());
}

#[test]
fn the_metrics_reference_is_current() {
    check("metrics.md", &metrics::page());
}

#[test]
fn the_openapi_document_is_current() {
    check_file(
        "openapi.json",
        format!("{:#}\n", lakebed_controller::http::openapi()),
    );
}
