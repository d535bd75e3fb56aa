//! Lists and reads the repository's own files, for the tests that check its rules.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the root directory of the repository.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the text of `file`, whose path is relative to the root.
pub(crate) fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).expect("the source file should be readable UTF-8")
}

/// Asserts that a generated file has the `expected` content, after writing it if `FOREST_WRITE_DOCS` is set. `test`
/// selects the calling test on the command line.
pub(crate) fn assert_generated(file: &str, expected: &str, test: &str) {
    if std::env::var_os("FOREST_WRITE_DOCS").is_some() {
        fs::write(root().join(file), expected).unwrap();
    }
    assert!(read(file) == expected, "{file} is out of date; run FOREST_WRITE_DOCS=1 cargo test {test}");
}

/// Returns the paths of all project files, relative to the root. Build output and installed tools are excluded.
pub(crate) fn files() -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root().join(&folder)).expect("the directory should be readable") {
            let entry = entry.expect("the directory entry should be readable");
            let path = folder.join(entry.file_name());
            let kind = entry.file_type().expect("the file type should be readable");
            if kind.is_dir()
                && ![".git", ".tools", "dist", "target"].iter().any(|skip| path == Path::new(skip))
            {
                folders.push(path);
            } else if kind.is_file() && path != Path::new(".git") {
                paths.insert(path.to_str().expect("the path should be valid UTF-8").to_owned());
            }
        }
    }
    paths
}
