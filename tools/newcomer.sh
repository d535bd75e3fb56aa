#!/bin/sh
# Runs the commands in the README sections "Quick start" and "Plant a forest", and records their output in
# ~/transcript.txt. Stops at the first command that fails. Run it on a disposable machine; tools/fresh.sh creates one.
set -eu
cd "$(dirname "$0")/.."
transcript=$HOME/transcript.txt
: >"$transcript"

# Prints the lines of the `sh` code blocks in those sections, without comments and without `make test`.
commands() {
    awk '/^## / { in_section = /^## (Quick start|Plant a forest)$/ }
        /^```/ { in_block = /^```sh$/; next }
        in_section && in_block && !/^make test/ { sub(/ +# .*/, ""); print }' README.md
}

# Filters out cargo's and apt's progress lines and terminal control sequences, and appends the rest to the transcript.
record() {
    sed -u -e 's/\r$//' -e 's/.*\r//' -e 's/\x1b\[[0-9;?]*[a-zA-Z]//g' \
        -e '/^Get:[0-9]\|^Fetched /d' -e '/^ *\(Compiling\|Downloading\|Downloaded\|Updating\|Locking\|Adding\) /d' | tee -a "$transcript"
}

commands >"$HOME/commands"
# The spec is the code block that follows the mention of its file name.
awk '/`grove.yaml`:$/ { is_next = 1 } is_next && /^```/ { if (in_block++) exit; next } in_block' README.md >grove.yaml
if ! grep -q '^make demo' "$HOME/commands" || ! grep -q '^morpheus apply ' "$HOME/commands"; then
    echo "newcomer.sh: failed to find the commands in README.md; check its section headings" >&2
    exit 1
fi
while IFS= read -r line <&3; do
    printf '$ %s\n' "$line" | tee -a "$transcript"
    case $line in
        *"export PATH"*)
            # Run it in this shell, so that it applies to the following commands.
            eval "$line" >"$HOME/output" 2>&1 || { cat "$HOME/output"; exit 1; }
            record <"$HOME/output"
            ;;
        *)
            # Run it in a terminal. `shrink` and `teardown` prompt for the forest's name.
            case $line in *" shrink "* | *" teardown "*) answer=grove ;; *) answer=y ;; esac
            { echo "$answer" | script -qec "$line" /dev/null || touch "$HOME/failed"; } | record
            [ ! -e "$HOME/failed" ] || exit 1
            ;;
    esac
    echo >>"$transcript"
done 3<"$HOME/commands"
