#!/bin/sh
# `make hunt`: plays tests again and again beside processes that do nothing but burn the processors, and says which
# failed in which round.
#
#   tools/hunt.sh [FILTER…]    those whose names contain a word; ROUNDS (20) and BURNERS (4) come from the environment
set -eu
cd "$(dirname "$0")/.."
tools/words.sh hunt "$@"

burning=
trap '[ -z "$burning" ] || kill $burning 2>/dev/null || true' EXIT
trap 'exit 130' INT TERM
for _ in $(seq "${BURNERS:-4}"); do
    sh -c 'while :; do :; done' &
    burning="$burning $!"
done
# Who names tests means those of the other targets too.
[ $# -eq 0 ] || set -- --run-ignored all "$@"
tools/nextest.py run --workspace --locked --profile hunt --stress-count "${ROUNDS:-20}" "$@"
