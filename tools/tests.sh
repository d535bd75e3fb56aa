#!/bin/sh
# `make test` and `make forests`: the tests of one profile of .config/nextest.toml. A flow of whole forests that fails runs once
# more, alone: then it either fails again, or its name is printed as flaky, and belongs into tests/FLAKY.md until its cause is
# mended. What gates a change has no second try: a race seldom shows twice. Tested by tests/gate.sh.
#
#   tools/tests.sh PROFILE [FILTER…]    all of them, or those whose names contain a word
set -eu
cd "$(dirname "$0")/.."
profile=$1
shift
report=target/nextest/$profile/junit.xml
[ "$profile" = forests ] && goal=forests || goal=test

# whole REPORT MEANT: ends a run that was cut short. nextest ends with 100 then too; its report is silent about what never
# began, and calls what was running failed by the signal that it passed on (HUP, INT, QUIT, TERM).
whole() {
    ran=$(grep -c '^ *<testcase ' "$1" || true)
    if [ "$ran" -lt "$2" ]; then
        echo "the run was cut short: only $ran of $2 tests ran; to run them all: make $goal"
    elif grep -qE '^ *<failure message="process aborted with signal (1|2|3|15) ' "$1"; then
        echo "the run was cut short: a signal ended a test; to run them all: make $goal"
    else
        return 0
    fi
    exit 100
}

tools/words.sh "$profile" "$@"
rm -f "$report"
ended=0
tools/nextest.py run --workspace --locked --profile "$profile" "$@" || ended=$?
# 100: tests failed. Anything else is no matter of a test.
[ "$ended" = 100 ] || exit "$ended"
meant=$(tools/nextest.py list --workspace --locked --cargo-quiet --profile "$profile" --message-format oneline "$@" | wc -l)
whole "$report" "$meant"

# failed REPORT: the names in it, a line each.
failed() {
    python3 - "$1" <<'EOF'
import sys, xml.etree.ElementTree as tree
for case in tree.parse(sys.argv[1]).iter("testcase"):
    if case.find("failure") is not None or case.find("error") is not None:
        print(case.get("name"))
EOF
}

once=$(failed "$report")
[ -n "$once" ] || exit "$ended"
echo
if [ "$goal" = test ]; then
    echo "$once" | sed 's/^/failed; to see it again: make test FLOWS=/'
    exit "$ended"
fi
echo "once more, alone:"
echo "$once" | sed 's/^/    /'
only=$(echo "$once" | sed 's/.*/test(=&)/' | paste -sd '|')
ended=0
tools/nextest.py run --workspace --locked --profile alone --ignore-default-filter -E "$only" || ended=$?
[ "$ended" = 0 ] || [ "$ended" = 100 ] || exit "$ended"
whole target/nextest/alone/junit.xml "$(echo "$once" | wc -l)"
twice=$(failed target/nextest/alone/junit.xml)
for name in $once; do
    if echo "$twice" | grep -qxF "$name"; then
        echo "failed twice; to see it again: make forests FLOWS=$name"
    else
        echo "flaky: $name"
    fi
done
exit "$ended"
