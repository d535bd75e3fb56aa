//! The libFuzzer entry point. It fuzzes the parser that `FOREST_FUZZ` names. Run it with `make fuzz`.

#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;

mod readers;

static READ: LazyLock<readers::Read> = LazyLock::new(|| {
    let name = std::env::var("FOREST_FUZZ").unwrap_or_default();
    let known = readers::ALL.iter().find(|(known, _)| *known == name);
    known.unwrap_or_else(|| panic!("unknown fuzz target {name:?} in FOREST_FUZZ")).1
});

fuzz_target!(|bytes: &[u8]| READ(bytes));
