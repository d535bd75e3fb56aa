//! `tools/release-notes.sh` with the real changelog. The release workflow stops if that script fails.

use std::process::Command;

use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::run_command;

use crate::repository::{read, root};

const REPOSITORY_URL: &str = "https://example.org/ana/forest";
const VERSION: &str = env!("CARGO_PKG_VERSION");

fn release_notes(tag: &str) -> CapturedCommandOutput {
    run_command(Command::new(root().join("tools/release-notes.sh")).args([tag, REPOSITORY_URL]))
}

#[test]
fn current_version_can_be_tagged_in_any_repository_without_an_edit() {
    let notes = release_notes(&format!("v{VERSION}")).assert_exit_code(0).stdout;

    assert!(notes.contains(&format!("{REPOSITORY_URL}/releases/download/v{VERSION}/install.sh")), "{notes}");
    assert!(notes.contains("--repo ana/forest`"), "{notes}");
    for link in notes.split("](").skip(1) {
        assert!(link.starts_with("https://"), "this link is relative: {link}");
    }

    let heading = format!("\n## [{VERSION}]\n");
    assert!(read("CHANGELOG.md").contains(&heading), "the changelog's heading should hold only the version");
}

#[test]
fn tag_of_another_version_is_refused() {
    let output = release_notes("v0.0.0").assert_exit_code(1);

    assert!(output.stderr.contains(&format!("Cargo.toml has version {VERSION}")), "{output:?}");
}
