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

rm -f "$report"
ended=0
tools/nextest.py run --workspace --locked --profile "$profile" "$@" || ended=$?
if [ "$ended" = 4 ]; then
    echo "no test of \`make $goal\` has such a name; flows of whole forests are in \`make forests\`, all others in \`make test\`"
    echo "to see its names: tools/nextest.py list --workspace --profile $profile"
fi
# 100: tests failed. Anything else is no matter of a test.
[ "$ended" = 100 ] || exit "$ended"

# A run that was cut short ends with 100 too, and its report is silent about what never began.
meant=$(tools/nextest.py list --workspace --locked --cargo-quiet --profile "$profile" --message-format oneline "$@" | wc -l)
ran=$(grep -c '^ *<testcase ' "$report" || true)
if [ "$ran" != "$meant" ]; then
    echo "only $ran of $meant tests ran; to run them all: make $goal"
    exit "$ended"
fi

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
twice=$(failed target/nextest/alone/junit.xml)
for name in $once; do
    if echo "$twice" | grep -qxF "$name"; then
        echo "failed twice; to see it again: make forests FLOWS=$name"
    else
        echo "flaky: $name"
    fi
done
exit "$ended"
