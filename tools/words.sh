#!/bin/sh
# Refuses a word of FLOWS that chooses no test of a profile, and says where its tests are. nextest is content if one word
# of many chooses a test: a typo in another would pass for green. Tested by tests/gate.sh.
#
#   tools/words.sh PROFILE [WORD…]
set -eu
cd "$(dirname "$0")/.."
asked=$1
shift

# chooses PROFILE WORD. What does not build ends the script.
chooses() {
    [ "$1" = hunt ] && ignored=all || ignored=default
    chosen=$(tools/nextest.py list --workspace --locked --profile "$1" --run-ignored $ignored --message-format oneline "$2") || exit
    [ -n "$chosen" ]
}

for word in "$@"; do
    if chooses "$asked" "$word"; then
        continue
    elif ! chooses hunt "$word"; then
        echo "no test has \"$word\" in its name; to search the names:"
        echo "    tools/nextest.py list --workspace --profile hunt --run-ignored all | grep PART"
    elif chooses default "$word"; then
        echo "\"$word\" is no flow of whole forests; say: make test FLOWS=$word"
    elif chooses forests "$word"; then
        echo "\"$word\" is among the flows of whole forests; say: make forests FLOWS=$word"
    else
        echo "\"$word\" is in neither \`make test\` nor \`make forests\`; to play it once: make hunt FLOWS=$word ROUNDS=1 BURNERS=0"
    fi
    exit 4
done
