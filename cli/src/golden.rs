//! Compares text with a golden file. A missing golden file is created, and the test fails.

use std::path::Path;

/// Compares `actual` with `tests/golden/NAME`.
#[track_caller]
pub(crate) fn assert_text_matches_golden_file(name: &str, actual: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if !path.exists() {
        std::fs::write(&path, actual).unwrap();
        panic!("golden file {} was missing and has been created; review it", path.display());
    }
    let expected = std::fs::read_to_string(path).unwrap();
    let first_difference =
        expected.lines().zip(actual.lines()).position(|(expected, actual)| expected != actual);
    assert!(
        expected == actual,
        "golden file {name} differs at line {:?}; actual contents:\n{actual}",
        first_difference.map(|line| line + 1)
    );
}
