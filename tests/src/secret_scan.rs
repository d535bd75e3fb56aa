//! Scans all files in a directory for leaked secrets.

use std::fs;
use std::path::Path;

/// Returns the files below `dir` that contain one of `texts`. Symlinks are not followed.
///
/// # Panics
/// Panics if the file type of an entry cannot be determined.
#[must_use]
pub fn files_containing(dir: &Path, texts: &[&str]) -> Vec<String> {
    let mut matches = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let kind = entry.file_type().expect("failed to get the file type");
            if kind.is_dir() {
                dirs.push(path);
            } else if kind.is_file() {
                // A file that was deleted in the meantime counts as empty.
                let bytes = fs::read(&path).unwrap_or_default();
                if texts.iter().any(|text| memchr::memmem::find(&bytes, text.as_bytes()).is_some()) {
                    matches.push(path.display().to_string());
                }
            }
        }
    }
    matches
}
