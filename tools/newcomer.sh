#!/bin/sh
# Types what README says under "Quick start" and "A forest on your own machine", line by line, and keeps what is shown in
# ~/transcript.txt. For a machine of its own: tools/fresh.sh makes one. Ends with the first command that fails.
set -eu
cd "$(dirname "$0")/.."
transcript=$HOME/transcript.txt
: >"$transcript"

# What stands there indented, without the words behind it; FILE is a nats-server.
commands() {
    awk '/^## / { told = /^## (Quick start|A forest on your own machine)$/ }
        told && /^    / && !/^    make test/ { sub(/^    /, ""); sub(/   .*/, ""); sub(/ FILE$/, " \"$PWD/.tools/nats-server-2.15.1\""); print }' \
        README.md
}

# Filters out cargo's and apt's progress lines and terminal control sequences, and appends the rest to the transcript.
shown() {
    sed -u -e 's/\r$//' -e 's/.*\r//' -e 's/\x1b\[[0-9;?]*[a-zA-Z]//g' \
        -e '/^Get:[0-9]\|^Fetched /d' -e '/^ *\(Compiling\|Downloading\|Downloaded\|Updating\|Locking\|Adding\) /d' | tee -a "$transcript"
}

commands >"$HOME/commands"
while IFS= read -r line <&3; do
    printf '$ %s\n' "$line" | tee -a "$transcript"
    case $line in
        *"export PATH"*)
            # What it sets holds for those after it.
            eval "$line" >"$HOME/said" 2>&1 || { cat "$HOME/said"; exit 1; }
            shown <"$HOME/said"
            ;;
        *" -f" | *" watch "*)
            timeout --signal INT 5 sh -c "$line" 2>&1 | head -n 12 | shown
            ;;
        *)
            # At a terminal; some of them ask for the forest's name.
            case $line in *" shrink "* | *" teardown "*) answer=grove ;; *) answer= ;; esac
            { echo "$answer" | script -qec "$line" /dev/null || touch "$HOME/failed"; } | shown
            [ ! -e "$HOME/failed" ] || exit 1
            ;;
    esac
    echo >>"$transcript"
done 3<"$HOME/commands"
