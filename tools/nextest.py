#!/usr/bin/env python3
"""Runs the pinned nextest with these arguments, and then ends whatever its tests have left running.

A test that is interrupted cannot tidy up, and agents and their servers are made to outlive who started them. This
process adopts such orphans (it is their subreaper), so it ends those and no others. Tested by tests/gate.sh.
"""

import ctypes
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
# Seconds. Who waits in the kernel for a dead file system does not even end when killed.
PATIENCE = 30


def children():
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError, IndexError):
            if int(stat.read_bytes().rpartition(b") ")[2].split()[1]) == os.getpid():
                yield int(stat.parent.name)


def end_orphans():
    """Round by round, for the children of those that end are orphans next."""
    until = time.monotonic() + PATIENCE
    while left := list(children()):
        if time.monotonic() > until:
            print(f"nextest: processes of the tests do not end, though killed; see: ps {' '.join(map(str, left))}", file=sys.stderr)
            return
        for pid in left:
            with suppress(PermissionError):
                os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, os.WNOHANG)
        time.sleep(0.01)


def main():
    program = next(Path(__file__).absolute().parent.parent.glob(".tools/cargo-nextest-*"), None)
    if program is None:
        sys.exit("nextest: it is not in .tools; run: make test-tools")
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    if os.environ.get("TERM") == "dumb":
        # Its bar is not drawn there, and the results vanish with it.
        os.environ.setdefault("NEXTEST_SHOW_PROGRESS", "counter")
    nextest = subprocess.Popen([program, "nextest", *sys.argv[1:]], close_fds=False)
    # The terminal tells nextest itself of these.
    for told in (signal.SIGINT, signal.SIGQUIT):
        signal.signal(told, signal.SIG_IGN)
    for told in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(told, lambda number, _: os.kill(nextest.pid, number))
    pid = None
    while pid != nextest.pid:
        pid, status = os.wait()
    for told in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(told, signal.SIG_IGN)
    end_orphans()
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


sys.exit(main())
