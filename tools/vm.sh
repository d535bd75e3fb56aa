#!/bin/sh
# `make vm`: runs the virtual machine scenarios (xtask/src/bin/vm) in private namespaces. When this script exits or is
# interrupted, the kernel removes everything in them: guests, servers, networks and mounts.
#
#   tools/vm.sh [SCENARIO...]    runs the named scenarios in order, or else the default ones in two parallel lanes
set -eu
cd "$(dirname "$0")/.."

if [ "$(id -u)" != 0 ]; then
    echo "vm: the VM scenarios create namespaces, tap devices and mounts; run them as root" >&2
    exit 1
fi
if [ ! -x target/debug/vm ]; then
    echo "vm: target/debug/vm does not exist; run make vm, which builds it" >&2
    exit 1
fi
image=$(tools/vm-image.sh)
case " $* " in *" release "* | *" tunnel "*)
    tools/vm-qemu-image.sh
    # A debug build of the agent is too slow under emulation.
    if [ -z "${FOREST_TEST_PROGRAMS-}" ]; then
        cargo build --locked --release -p forest-agent -p morpheus
        export FOREST_TEST_PROGRAMS="$PWD/target/release"
    fi
    ;;
esac
# The certificate that morpheus trusts in the scenarios.
export SSL_CERT_FILE="$image/box.crt"

# lane [ARGUMENT...]: replaces this shell with a run of the selected scenarios. With autogroup scheduling, `nice`
# applies only within a session, so each lane gets its own session and sets that session's niceness to the caller's.
lane() {
    exec unshare --mount --net --pid --fork --kill-child --mount-proc setsid sh -c '
        nice 2>/dev/null >/proc/self/autogroup || true
        mount -t tmpfs -o size=8G,mode=0755 tmpfs /mnt
        target/debug/vm "$@" &
        wait $!
    ' vm /mnt "$image" "$PWD/target/vm/kept" "$@"
}

# unshare blocks INT and TERM while it waits, and background jobs ignore INT, so only KILL stops a lane. --kill-child
# then kills everything in the lane's PID namespace.
first=
kill_lanes() {
    for lane in $first "${!-}"; do
        [ -z "$lane" ] || kill -KILL "$lane" 2>/dev/null || true
    done
}
trap kill_lanes EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
trap 'exit 129' HUP

failed=0
if [ $# -gt 0 ]; then
    lane "$@" &
    wait $! || failed=$?
else
    # Scenarios mostly wait for boots, outages and timeouts, so two can run at once. The output of the second lane is
    # printed after that of the first.
    mkdir -p target/vm
    second_log=target/vm/second-lane.log
    lane --lane 1 &
    first=$!
    lane --lane 2 >"$second_log" 2>&1 &
    wait "$first" || failed=1
    first=
    wait $! || failed=1
    cat "$second_log"
fi
# The lanes have exited, and their PIDs may have been reused, so do not kill them.
trap - EXIT
exit "$failed"
