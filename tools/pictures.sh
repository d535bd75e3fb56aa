#!/bin/sh
# `make pictures`: regenerates docs/pictures from a real three-node forest. It takes screenshots of the web page
# (healthy and with a dead node, on a desktop and on a phone) and checks it with tools/browser.py. It also captures
# morpheus in a terminal. It needs a debug build.
set -eu
cd "$(dirname "$0")/.."
tools/install.sh pictures
dir=$(mktemp -d)
export XDG_STATE_HOME="$dir/state" XDG_CONFIG_HOME="$dir/config" PATH="$PWD/target/debug:$PATH" TERM=xterm-256color
tmux_socket=forest-$$
run_tmux() { tmux -L "$tmux_socket" "$@"; }
cleanup() {
    run_tmux kill-server 2>/dev/null || true
    morpheus teardown grove --yes >/dev/null || true
    rm -rf "$dir"
}
trap cleanup EXIT
trap 'exit 130' INT TERM
pictures=$PWD/docs/pictures
mkdir -p "$pictures"

# capture_screen TEXT: waits until the terminal shows TEXT, and then prints the whole screen.
capture_screen() {
    for _ in $(seq 300); do
        if run_tmux capture-pane -p | grep -q "$1"; then
            run_tmux capture-pane -e -p
            return
        fi
        sleep 0.2
    done
    echo "timed out after 60 s waiting for the terminal to show $1" >&2
    exit 1
}

# render_svg NAME TITLE: renders the terminal output on stdin as docs/pictures/NAME.svg.
render_svg() { python3 tools/terminal.py "$2" 124 >"$pictures/$1.svg"; }

FOREST_PAGE="$dir/thirty.html" cargo test --quiet --locked --workspace status_page_of_thirty_nodes >&2
morpheus plant local medium --name grove --yes --engine-binary "$PWD/.tools/nats-server-2.15.1"
node_ip=$(morpheus status grove --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["nodes"][0]["ip"])')
run_tmux new-session -d -x 200 "morpheus open grove --no-browser"
page=$(capture_screen Ctrl-C | grep -o 'http://[0-9a-f.:/]*')
# The brackets keep the pattern from matching the shell that runs this command.
kill_node="for pid in \$(pgrep -f '$dir/.*/grove-node-[2]/'); do kill -9 \$pid; done"
python3 tools/browser.py "$page" "$node_ip" "$pictures" "$dir/thirty.html" "$kill_node"
run_tmux kill-server
# The server exits asynchronously, and a new session on its socket could die with it.
tmux_socket=forest-$$-commands

cat >"$dir/commands" <<'END'
for args in "status grove" "node repair grove --yes"; do
    printf '\033[1m$ morpheus %s\033[0m\n' "$args"
    morpheus $args
done
printf 'Ready.'
sleep 1000
END
# The terminal is wider than any line, so that lines are wrapped between words when the picture is rendered.
run_tmux new-session -d -x 300 -y 46 "sh $dir/commands"
capture_screen '^Ready.' | sed '$!b; /Ready/d' | grep -v '^Ready' | render_svg terminal "repairing a failed node"
