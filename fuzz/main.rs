//! The libFuzzer entry point. It fuzzes the parser that `FOREST_FUZZ` names. Run it with `make fuzz`.

#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;

mod readers;

static TARGET: LazyLock<readers::FuzzTarget> = LazyLock::new(|| {
    let name = std::env::var("FOREST_FUZZ").unwrap_or_default();
    let target = readers::TARGETS.iter().find(|(target, _)| *target == name);
    target.unwrap_or_else(|| panic!("unknown fuzz target {name:?} in FOREST_FUZZ")).1
});

fuzz_target!(|bytes: &[u8]| TARGET(bytes));
