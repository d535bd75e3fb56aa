//! Compares the registry after each change to a forest record with a golden file. A missing golden file is created,
//! and the test fails.

use std::fmt::Write as _;
use std::path::Path;

use forest_core::registry::{Document as _, Registry};

/// Compares the registry after each named change with `tests/golden/NAME`.
#[track_caller]
pub(crate) fn is_as_ever(name: &str, states: &[(&str, Registry)]) {
    let mut found = String::new();
    for (what, registry) in states {
        write!(found, "== {what}\n{}", registry.render()).unwrap();
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if !path.exists() {
        std::fs::write(&path, &found).unwrap();
        panic!("golden file {} was missing and has been created; review it", path.display());
    }
    let due = std::fs::read_to_string(path).unwrap();
    let differs = due.lines().zip(found.lines()).position(|(due, found)| due != found);
    assert!(due == found, "golden file {name} differs at line {:?}; actual contents:\n{found}", differs.map(|line| line + 1));
}
