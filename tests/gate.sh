#!/bin/sh
# Whether tools/tests.sh says green only when it is: with the real nextest, on a crate whose tests fail as they are told.
set -eu
cd "$(dirname "$0")/.."
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/tools" "$dir/tests" "$dir/.config"
cp tools/tests.sh "$dir/tools"
ln -s "$PWD/.tools" "$dir/.tools"
cd "$dir"
unset CARGO_TARGET_DIR NEXTEST_TEST_THREADS

printf '[package]\nname = "forest-tests"\nedition = "2021"\n' >Cargo.toml
cat >.config/nextest.toml <<'EOF'
[profile.default]
test-threads = 1
fail-fast = false
junit.path = "junit.xml"

[profile.alone]
junit.path = "junit.xml"
EOF
cat >tests/it.rs <<'EOF'
use std::{fs, process::Command};

fn as_told(name: &str) {
    let told = |fault| format!("told/{name}.{fault}");
    if fs::remove_file(told("interrupts")).is_ok() {
        let nextest = std::os::unix::process::parent_id();
        Command::new("sh").args(["-c", &format!("kill {nextest}; sleep 600")]).status().unwrap();
    }
    assert!(fs::remove_file(told("once")).is_err() && fs::metadata(told("always")).is_err());
}

#[test] fn first() { as_told("first") }
#[test] fn second() { as_told("second") }
#[test] #[ignore] fn ignored() {}
#[test] fn writers_lose_no_update() { as_told("race") }
EOF
cargo generate-lockfile --quiet --offline

# expect CODE TEXT [TEST.FAULT…]: with those faults, the run ends with that code and has said that.
expect() {
    code=$1 text=$2 ended=0
    shift 2
    rm -rf told
    mkdir told
    for fault in "$@"; do touch "told/$fault"; done
    CARGO_TERM_COLOR=never tools/tests.sh default >said 2>&1 || ended=$?
    if [ "$ended" != "$code" ] || ! grep -qF "$text" said; then
        cat said
        echo "gate: with ${*:-no fault}, tools/tests.sh ended with $ended; it should end with $code and say \"$text\""
        exit 1
    fi
    echo "gate: ${*:-no fault}: as it should be"
}

expect 0 "3 passed"
expect 0 "flaky: first" first.once
expect 100 "make test FLOWS=second" first.once second.always
expect 100 "only 1 of 3 tests ran" first.interrupts second.always
expect 100 "1 failed" race.once
