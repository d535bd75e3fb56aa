#!/bin/sh
# `make pictures`: takes those of docs/pictures anew. A forest of three in a browser: well, on a phone, in an upgrade, with a node
# that has just died, with a share that hangs; the page is searched for barriers to people (axe-core) on the way. The same
# forest at a terminal. Needs a build.
set -eu
cd "$(dirname "$0")/.."
tools/install.sh pictures
dir=$(mktemp -d)
export XDG_STATE_HOME="$dir/state" XDG_CONFIG_HOME="$dir/config" PATH="$PWD/target/debug:$PATH" TERM=xterm-256color
at() { tmux -L "forest-$$" "$@"; }
end() {
    at kill-server 2>/dev/null || true
    morpheus teardown grove --yes >/dev/null || true
    rm -rf "$dir"
}
trap end EXIT
trap 'exit 130' INT TERM
pictures=$PWD/docs/pictures
mkdir -p "$pictures"

# screen TEXT: what stands at the terminal once TEXT does.
screen() {
    for _ in $(seq 300); do
        if at capture-pane -p | grep -q "$1"; then
            at capture-pane -e -p
            return
        fi
        sleep 0.2
    done
    echo "waited in vain for $1 at the terminal" >&2
    exit 1
}

# picture NAME TITLE: text as a terminal shows it becomes a picture.
picture() { python3 tools/terminal.py "$2" 100 >"$pictures/$1.svg"; }

morpheus plant local medium --name grove --engine-binary "$PWD/.tools/nats-server-2.12.8"
page=$(morpheus open grove --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["url"])')
FOREST_PAGE="$dir/fifty.html" cargo test --quiet --locked --workspace fifty_nodes >&2
FOREST_PAGE="$dir/hung.html" cargo test --quiet --locked --workspace hung_share_is_shown -- --include-ignored >&2
at new-session -d -x 100 -y 24 "morpheus watch grove"
# Not itself, which has the pattern among its words.
chill="for pid in \$(pgrep -f '$dir/.*/grove-node-[3]/'); do kill -9 \$pid; done"
upgrade="morpheus upgrade grove --engine $PWD/.tools/nats-server-2.15.1"
python3 tools/browser.py "$page" "$pictures" "$dir" "$upgrade" "$chill"
screen unreachable | picture watch "morpheus watch grove"
at kill-server

cat >"$dir/typed" <<'END'
for words in "status grove" "doctor grove" "grow grove --repair" "status grove"; do
    printf '\033[1m$ morpheus %s\033[0m\n' "$words"
    morpheus $words
done
printf 'Ready.'
sleep 1000
END
at new-session -d -x 100 -y 46 "sh $dir/typed"
screen '^Ready.' | sed '$!b; /Ready/d' | grep -v '^Ready' | picture terminal "a node has died"
