#!/bin/sh
# Whether tools/tests.sh and tools/hunt.sh say green only when it is, and leave nothing running: with the real nextest, on a
# crate whose tests fail as they are told.
set -eu
cd "$(dirname "$0")/.."
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/tools" "$dir/tests" "$dir/.config"
cp tools/tests.sh tools/hunt.sh tools/words.sh tools/nextest.py "$dir/tools"
ln -s "$PWD/.tools" "$dir/.tools"
cd "$dir"
unset CARGO_TARGET_DIR NEXTEST_TEST_THREADS FLOWS

printf '[package]\nname = "forest-tests"\nedition = "2021"\n' >Cargo.toml
cat >.config/nextest.toml <<'EOF'
[profile.default]
test-threads = 1
fail-fast = false
junit.path = "junit.xml"

[profile.forests]
junit.path = "junit.xml"

[profile.alone]
junit.path = "junit.xml"

[profile.hunt]
EOF
cat >tests/it.rs <<'EOF'
use std::{fs, os::unix::process::CommandExt, process::Command};

fn as_told(name: &str) {
    let told = |fault| format!("told/{name}.{fault}");
    assert!(fs::remove_file(told("once")).is_err() && fs::metadata(told("always")).is_err());
    if fs::remove_file(told("interrupts")).is_ok() {
        let nextest = std::os::unix::process::parent_id();
        let stray = Command::new("sleep").arg("600").process_group(0).spawn().unwrap();
        fs::write("told/stray", stray.id().to_string()).unwrap();
        Command::new("sh").args(["-c", &format!("kill {nextest}; sleep 600")]).status().unwrap();
    }
}

#[test] fn first() { as_told("first") }
#[test] fn second() { as_told("second") }
#[test] #[ignore] fn ignored() {}
EOF
cargo generate-lockfile --quiet --offline

# expect PROFILE CODE TEXT [TEST.FAULT…]: with those faults, the run ends with that code and has said that.
expect() {
    profile=$1 code=$2 text=$3 ended=0
    shift 3
    rm -rf told
    mkdir told
    for fault in "$@"; do touch "told/$fault"; done
    [ "$profile" = hunt ] && run=tools/hunt.sh || run="tools/tests.sh $profile"
    CARGO_TERM_COLOR=never ROUNDS=3 BURNERS=0 $run ${FLOWS:-} >said 2>&1 || ended=$?
    if [ "$ended" != "$code" ] || ! grep -qF "$text" said; then
        cat said
        echo "gate: with ${*:-no fault}, $run ended with $ended; it should end with $code and say \"$text\""
        exit 1
    fi
    echo "gate: $profile${FLOWS:+ $FLOWS}, ${*:-no fault}: as it should be"
}

expect default 0 "2 passed"
expect default 100 "make test FLOWS=first" first.once
FLOWS=third
expect default 4 'no test has "third" in its name'
FLOWS="first third"
expect default 4 'no test has "third" in its name'
expect hunt 4 'no test has "third" in its name'
FLOWS=ignored
expect default 4 "make hunt FLOWS=ignored"
expect hunt 0 "3 passed"
unset FLOWS
expect hunt 0 "3 passed"
expect hunt 100 "1 failed" first.once
expect forests 0 "flaky: first" first.once
expect forests 100 "make forests FLOWS=second" first.once second.always
expect forests 100 "was cut short" second.interrupts
expect forests 100 "was cut short" first.once second.once first.interrupts
expect forests 100 "only 1 of 2 tests ran" first.interrupts second.always
stray=$(cat told/stray)
if kill "$stray" 2>/dev/null; then
    echo "gate: process $stray, which an interrupted test had started, outlived the run"
    exit 1
fi
