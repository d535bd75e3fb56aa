//! Checks the documentation: generated sections, links and the table of contents.

use std::collections::BTreeMap;
use std::path::Path;

use forest_basics::reason::Reason;
use serde::Deserialize;

use crate::repository::{assert_generated, files, read, root};

const TABLE_MARKER: &str = "<!-- The tables below are generated. To update them, run: FOREST_WRITE_DOCS=1 cargo test reason_code_table -->";

#[test]
fn health_reason_code_table_in_the_docs_matches_the_reason_enum() {
    let text = read("docs/reference/health.md");
    let (before, _) =
        text.split_once(TABLE_MARKER).expect("docs/reference/health.md should contain the table marker");
    let mut expected = format!("{before}{TABLE_MARKER}\n");
    for (title, reasons) in Reason::SECTIONS {
        expected.push_str(&format!("\n### {title}\n\n| Code | Meaning | Remedy |\n| --- | --- | --- |\n"));
        for reason in *reasons {
            let meaning = reason.meaning().trim();
            let remedy = reason.remedy();
            expected.push_str(&format!("| `{reason}` | {meaning} | {remedy} |\n"));
        }
    }

    expected.push_str("\n### Advisory reasons\n\n");
    let all_reasons = Reason::SECTIONS.iter().flat_map(|(_, reasons)| *reasons);
    for reason in all_reasons.filter(|reason| reason.is_advisory()) {
        expected.push_str(&format!("- `{reason}`\n"));
    }
    assert_generated("docs/reference/health.md", &expected, "reason_code_table");
}

/// The forest's CA may sign for any name, and every node can issue certificates below it.
#[test]
fn no_guide_makes_a_whole_process_trust_the_ca_of_a_forest() {
    for file in files().iter().filter(|file| file.starts_with("docs/guides/")) {
        let text = read(file);
        for assignment in ["SSL_CERT_FILE=", "NODE_EXTRA_CA_CERTS="] {
            assert!(!text.contains(assignment), "{file} has {assignment}");
        }
    }
}

#[test]
fn relative_links_and_anchors_in_the_docs_resolve() {
    let mut broken = Vec::new();
    for file in files().iter().filter(|file| Path::new(file).extension().is_some_and(|end| end == "md")) {
        let document = root().join(file);
        let text = read(file);
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { document.clone() } else { document.with_file_name(path) };
            if !target.exists() || !(anchor.is_empty() || has_heading(&target, anchor)) {
                broken.push(format!("{file}: {link}"));
            }
        }
    }
    assert_eq!(broken, [""; 0]);
}

#[test]
fn documentation_pages_referenced_in_source_files_exist() {
    let mut missing = Vec::new();
    for file in files() {
        let text = std::fs::read_to_string(root().join(&file)).unwrap_or_default();
        for rest in text.split("docs/").skip(1) {
            let name_length =
                rest.find(|c: char| !c.is_ascii_alphabetic() && !"-/".contains(c)).unwrap_or(rest.len());
            let (name, suffix) = rest.split_at(name_length);
            if suffix.starts_with(".md") && !root().join(format!("docs/{name}.md")).exists() {
                missing.push(format!("{file}: {name}.md"));
            }
        }
    }
    assert_eq!(missing, [""; 0]);
}

#[test]
fn manual_shows_the_generated_cloud_init_file() {
    let snapshot = read(
        "cloud-init/tests/it/snapshots/it__shape__cloud_init_user_data_with_minimal_options_matches_its_snapshot.snap",
    );
    let user_data = &snapshot[snapshot.find("#cloud-config").unwrap()..];
    let page = "docs/guides/hand-made.md";
    assert!(read(page).contains(user_data.trim_end()), "{page} should contain:\n{user_data}");
}

#[test]
fn docs_table_of_contents_lists_every_markdown_page() {
    let summary = read("docs/SUMMARY.md");
    for name in files().iter().filter_map(|file| file.strip_prefix("docs/")) {
        let is_chapter = name.ends_with(".md") && name != "SUMMARY.md";
        assert!(
            !is_chapter || summary.contains(&format!("({name})")),
            "docs/SUMMARY.md does not list {name}"
        );
    }
}

#[test]
fn production_guide_has_fewer_than_3000_words() {
    let words = read("docs/guides/production.md").split_whitespace().count();
    assert!(words < 3000, "the guide has {words} words; move details to another guide");
}

#[test]
fn threat_model_has_the_promises_for_which_tests_are_listed() {
    let page = read("docs/design/security.md");
    let tables = page.split("| Promise | Meaning |\n| --- | --- |\n").skip(1);
    let rows = tables.flat_map(|table| table.lines().take_while(|line| line.starts_with('|')));
    let mut promised: Vec<&str> = rows.map(|row| row.split('|').nth(1).unwrap().trim()).collect();
    promised.sort_unstable();

    assert_eq!(promised, security_promises().into_keys().collect::<Vec<_>>());
}

#[test]
fn every_promise_of_the_threat_model_names_a_test_that_exists() {
    let sources: Vec<String> =
        files().iter().filter(|file| file.ends_with(".rs")).map(|file| read(file)).collect();
    let journeys = read("tests/tests/common/journeys/mod.rs");
    for (promise, claims) in security_promises() {
        assert!(!claims.is_empty(), "the promise {promise} has no claim");
        for SecurityClaim { claim, tests } in claims {
            assert!(!tests.is_empty(), "this claim names no test: {claim}");
            for name in tests {
                let exists = match name.strip_prefix("journeys::") {
                    Some(journey) => journeys.contains(&format!(" {journey} on ")),
                    None => sources.iter().any(|source| defines_test(source, &name)),
                };
                assert!(exists, "tests/security-promises.yaml names {name}, which is no test");
            }
        }
    }
}

/// One part of a promise of the threat model, with the tests that check it.
#[derive(Deserialize)]
struct SecurityClaim {
    claim: String,
    tests: Vec<String>,
}

fn security_promises() -> BTreeMap<String, Vec<SecurityClaim>> {
    serde_saphyr::from_str(&read("tests/security-promises.yaml")).unwrap()
}

/// Returns whether `source` has a function `name` with a test attribute.
fn defines_test(source: &str, name: &str) -> bool {
    source.match_indices(&format!("fn {name}(")).any(|(position, _)| {
        let before = source[..position].trim_end().trim_end_matches("async").trim_end();
        let mut attributes = before.lines().rev().map(str::trim).take_while(|line| line.starts_with("#["));
        attributes.any(|attribute| attribute == "#[test]" || attribute.starts_with("#[tokio::test"))
    })
}

/// Returns whether the Markdown file has a heading for which code hosts generate `anchor`.
fn has_heading(document: &Path, anchor: &str) -> bool {
    let text = std::fs::read_to_string(document).unwrap();
    text.lines().filter(|line| line.starts_with('#')).any(|heading| {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).eq(anchor.chars())
    })
}
