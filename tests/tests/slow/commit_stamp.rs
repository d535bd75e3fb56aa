//! The macro of forest-commit, in a small package that is installed with `cargo install --path`. It needs git.

use std::fs;
use std::path::Path;
use std::process::Command;

use forest_tests::cloud::cli_host::run_command;

const MAIN: &str = r#"fn main() {
    let (hash, date) = forest_commit::hash_and_date!();
    println!("{} {}", hash.unwrap_or("none"), date.unwrap_or("none"));
}"#;

fn write_package(dir: &Path) {
    let macro_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/commit");
    let manifest = format!(
        "[package]\nname = 'sample'\nversion = '1.0.0'\nedition = '2024'\n[lib]\nname = 'sample_library'\n\
         [dependencies]\nforest-commit.path = '{}'\n[workspace]\n",
        macro_dir.display()
    );
    fs::create_dir(dir.join("src")).unwrap();
    for (file, text) in [("Cargo.toml", manifest.as_str()), ("src/lib.rs", ""), ("src/main.rs", MAIN)] {
        fs::write(dir.join(file), text).unwrap();
    }
}

fn git(dir: &Path, line: &str) -> String {
    let mut command = Command::new("git");
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).current_dir(dir);
    command.args(["-c", "user.name=Test", "-c", "user.email=test@example.org"]);
    run_command(command.args(line.split(' '))).assert_exit_code(0).stdout
}

/// Installs the package in `dir`. Returns what its binary prints, and the names of the crates that were compiled.
fn install(dir: &Path, variables: &[(&str, &str)]) -> (String, Vec<String>) {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["install", "--debug", "--offline", "--verbose", "--path"]).arg(dir);
    cargo.arg("--root").arg(dir).arg("--target-dir").arg(dir.join("target"));
    cargo.env_remove("FOREST_COMMIT").env_remove("FOREST_DATE").envs(variables.iter().copied());
    let log = run_command(&mut cargo).assert_exit_code(0).stderr;
    let compiled = log.split("--crate-name ").skip(1).map(|rest| rest.split(' ').next().unwrap().to_owned());
    (run_command(&mut Command::new(dir.join("bin/sample"))).stdout, compiled.collect())
}

#[test]
#[ignore = "slow: make test-slow"]
fn commit_in_a_binary_follows_the_checkout_without_recompiling_the_library() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_package(dir);
    for line in ["init", "add .", "commit -m first", "pack-refs --all"] {
        git(dir, line);
    }
    let head = || git(dir, "log -1 --abbrev=10 --format=%h%x20%cs");
    assert_eq!(install(dir, &[]).0, head());
    assert_eq!(install(dir, &[]), (head(), Vec::new()));

    for change in ["commit --allow-empty -m packed", "commit --allow-empty -m loose", "checkout HEAD~1"] {
        git(dir, change);
        assert_eq!(install(dir, &[]), (head(), vec!["sample".to_owned()]), "{change}");
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn source_archive_inside_another_repository_has_only_the_commit_from_the_environment() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    git(dir, "init");
    git(dir, "commit --allow-empty -m unrelated");
    write_package(dir);

    assert_eq!(install(dir, &[]).0, "none none\n");
    assert_eq!(
        install(dir, &[("FOREST_COMMIT", "abc"), ("FOREST_DATE", "2026-01-02")]).0,
        "abc 2026-01-02\n"
    );
}
