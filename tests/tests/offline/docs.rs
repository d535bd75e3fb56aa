//! Checks the documentation: the reason code table, relative links and the table of contents.

use std::path::PathBuf;

use forest_core::reason::Reason;

const TABLE_MARKER: &str =
    "<!-- reasons: the table below is the code's; FOREST_WRITE_DOCS=1 make test writes it -->";

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..")
}

#[test]
fn reason_code_table_matches_the_code() {
    let path = root().join("docs/health.md");
    let text = std::fs::read_to_string(&path).unwrap();
    let (before, _) = text.split_once(TABLE_MARKER).expect("docs/health.md should contain the table marker");
    let mut expected =
        format!("{before}{TABLE_MARKER}\n\n| code | what it means | what to do |\n| --- | --- | --- |\n");
    for reason in Reason::ALL {
        expected.push_str(&format!("| `{reason}` | {} | {} |\n", reason.meaning().trim(), reason.remedy()));
    }
    if std::env::var_os("FOREST_WRITE_DOCS").is_some() {
        std::fs::write(&path, &expected).unwrap();
    }
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(text == expected, "docs/health.md is out of date; run FOREST_WRITE_DOCS=1 make test");
}

#[test]
fn relative_links_in_the_docs_resolve() {
    let top_level = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md"].map(|name| root().join(name));
    let book = std::fs::read_dir(root().join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let documents =
        top_level.into_iter().chain(book).filter(|path| path.extension().is_some_and(|end| end == "md"));
    for path in documents {
        let text = std::fs::read_to_string(&path).unwrap();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
        for link in links.filter(|link| !link.is_empty() && !link.contains("://")) {
            assert!(
                path.parent().unwrap().join(link).exists(),
                "{} links to {link}, which does not exist",
                path.display()
            );
        }
    }
}

#[test]
fn summary_lists_every_document() {
    let summary = std::fs::read_to_string(root().join("docs/SUMMARY.md")).unwrap();
    for entry in std::fs::read_dir(root().join("docs")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let is_chapter = name.ends_with(".md") && name != "SUMMARY.md";
        assert!(
            !is_chapter || summary.contains(&format!("({name})")),
            "docs/SUMMARY.md does not list {name}"
        );
    }
}
