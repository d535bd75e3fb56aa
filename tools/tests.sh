#!/bin/sh
# `make test` and `make forests`: the tests of one profile of .config/nextest.toml. A flow with real servers that fails runs once
# more, alone: then it either fails again, or its name is printed as flaky, and belongs into tests/FLAKY.md until its cause is
# mended. There are a thousand: one that a machine alone has made fail is to be told, and not to hold up a change. Whatever has
# no server to wait for has no second try, nor have those that look for lost updates: a race seldom shows twice.
# Tested by tests/gate.sh.
#
#   tools/tests.sh PROFILE [FILTER…]    all of them, or those whose names contain a word
set -eu
cd "$(dirname "$0")/.."
nextest=$(echo .tools/cargo-nextest-*)
profile=$1
shift
report=target/nextest/$profile/junit.xml
[ "$profile" = forests ] && goal=forests || goal=test

rm -f "$report"
ended=0
"$nextest" nextest run --workspace --locked --profile "$profile" "$@" || ended=$?
# 100: tests failed. Anything else is no matter of a test.
[ "$ended" = 100 ] || exit "$ended"

# A run that was cut short ends with 100 too, and its report is silent about what never began.
meant=$("$nextest" nextest list --workspace --locked --cargo-quiet --profile "$profile" --message-format oneline "$@" | wc -l)
ran=$(grep -c '^ *<testcase ' "$report" || true)
if [ "$ran" != "$meant" ]; then
    echo "only $ran of $meant tests ran, so none gets a second try; to run them all: make $goal"
    exit "$ended"
fi

# failed REPORT: the names in it, a line each; none where one of them has no second try.
failed() {
    python3 - "$1" <<'EOF'
import re, sys, xml.etree.ElementTree as tree
ONE_TRY = r"^(architecture|docs|register|both_doors)::|lose_no_update|loses_an_update"
failed = []
for suite in tree.parse(sys.argv[1]).iter("testsuite"):
    for case in suite.iter("testcase"):
        if case.find("failure") is not None or case.find("error") is not None:
            if not suite.get("name").startswith("forest-tests::") or re.search(ONE_TRY, case.get("name")):
                sys.exit()
            failed.append(case.get("name"))
print("\n".join(failed))
EOF
}

once=$(failed "$report")
[ -n "$once" ] || exit "$ended"
echo
echo "once more, alone:"
echo "$once" | sed 's/^/    /'
only=$(echo "$once" | sed 's/.*/test(=&)/' | paste -sd '|')
ended=0
"$nextest" nextest run --workspace --locked --profile alone --ignore-default-filter -E "$only" || ended=$?
[ "$ended" = 0 ] || [ "$ended" = 100 ] || exit "$ended"
twice=$(failed target/nextest/alone/junit.xml)
for name in $once; do
    if echo "$twice" | grep -qxF "$name"; then
        echo "failed twice; to see it again: make $goal FLOWS=$name"
    else
        echo "flaky: $name"
    fi
done
exit "$ended"
