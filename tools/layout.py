#!/usr/bin/env python3
"""Records which functions the daemon runs, and writes the linker script that places them next to each other.

    tools/layout.py FOREST_AGENT MORPHEUS NATS_SERVER

FOREST_AGENT is an x86-64 `dist` build with symbols. The script plants local forests with it, sets a breakpoint on every
function of every daemon, and removes each breakpoint when it is first reached. docs/footprint.md explains the purpose.
"""

import ctypes
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
# Code that only some nodes run, and that a local forest does not reach. Each module is kept together.
UNTRACED_MODULES = [
    "tracing_journald", "sd_notify", "netlink_packet_core", "forest_agent systemd", "forest_agent network",
    "forest_agent share", "forest_agent firewall", "forest_agent service_user", "forest_agent ingress",
    "forest_agent nimsforest",
]
# A pattern may also match this much unused code: a number of bytes, plus a fraction of the used code that it matches.
# Lower values make the script longer, and make it go out of date sooner.
UNUSED_BYTES = 100
UNUSED_FRACTION = 0.05

# From <sys/ptrace.h>, <sys/reg.h> and <sys/wait.h>.
PEEKUSER, POKEUSER, CONT, DETACH, SEIZE = 3, 6, 7, 17, 0x4206
FOLLOW_FORK_CLONE_AND_EXEC = 0x1E
EVENT_EXEC = 4
RIP_OFFSET = 16 * 8
WAIT_ALL = 0x40000000
BREAKPOINT = 0xCC
ptrace = ctypes.CDLL(None, use_errno=True).ptrace
ptrace.argtypes = [ctypes.c_long] * 4
ptrace.restype = ctypes.c_long


class Function(NamedTuple):
    symbol: str
    size: int


def read_functions(binary):
    """Returns the Rust functions of `binary` by address."""
    listing = subprocess.check_output(["nm", "--print-size", "--defined-only", binary], text=True)
    rows = re.findall(r"^(\w+) (\w+) [tT] (_R\S+)$", listing, re.MULTILINE)
    if not any("12forest_agent" in symbol for _, _, symbol in rows):
        sys.exit(f"layout: {binary} has no symbols in Rust's v0 format; run `make layout`")
    return {int(address, 16): Function(symbol, int(size, 16)) for address, size, symbol in rows}


class Tracer:
    """Follows a workload and its descendants, and records the functions that the daemons among them reach."""

    def __init__(self, functions):
        self.functions = functions
        self.start = min(functions)
        self.original_code = b""
        self.reached = set()

    def set_breakpoints(self, pid):
        with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
            position = load_offset(pid) + self.start
            self.original_code = os.pread(memory.fileno(), max(self.functions) - self.start + 1, position)
            code = bytearray(self.original_code)
            for address in self.functions.keys() - self.reached:
                code[address - self.start] = BREAKPOINT
            os.pwrite(memory.fileno(), code, position)

    def remove_breakpoint(self, thread):
        position = ptrace(PEEKUSER, thread, RIP_OFFSET, 0) - 1
        address = position - load_offset(thread)
        self.reached.add(address)
        with open(f"/proc/{thread}/mem", "r+b", buffering=0) as memory:
            os.pwrite(memory.fileno(), bytes([self.original_code[address - self.start]]), position)
        ptrace(POKEUSER, thread, RIP_OFFSET, position)

    def resume(self, thread, status):
        event = status >> 16
        pending_signal = 0 if event else os.WSTOPSIG(status)
        if event == EVENT_EXEC:
            arguments = Path(f"/proc/{thread}/cmdline").read_text().split("\0")
            if "nats-server" in Path(arguments[0]).name:
                ptrace(DETACH, thread, 0, 0)
                return
            if arguments[0].endswith("forest-agent") and arguments[1] == "run":
                self.set_breakpoints(thread)
        elif pending_signal == signal.SIGTRAP:
            self.remove_breakpoint(thread)
            pending_signal = 0
        ptrace(CONT, thread, 0, pending_signal)

    def run(self, command):
        """Returns the addresses that had been reached at each SIGUSR1 from `command`."""
        stages = []
        signal.signal(signal.SIGUSR1, lambda *_: stages.append(set(self.reached)))
        workload = subprocess.Popen(command, stdin=subprocess.PIPE)
        if ptrace(SEIZE, workload.pid, 0, FOLLOW_FORK_CLONE_AND_EXEC) != 0:
            workload.kill()
            sys.exit(f"layout: failed to trace the workload: {os.strerror(ctypes.get_errno())}")
        workload.stdin.close()
        while True:
            thread, status = os.waitpid(-1, WAIT_ALL)
            if os.WIFSTOPPED(status):
                self.resume(thread, status)
            elif thread == workload.pid:
                if status != 0 or not self.reached:
                    sys.exit("layout: the workload failed, so the linker script was not changed")
                return stages


def load_offset(pid):
    """Returns the difference between addresses in the process and in its executable."""
    with open(f"/proc/{pid}/exe", "rb") as executable, open(f"/proc/{pid}/maps") as maps:
        is_position_independent = executable.read(17)[16] == 3
        return int(maps.readline().split("-")[0], 16) if is_position_independent else 0


def stable_parts(symbol):
    """Splits a v0 symbol into names, which start with their length, and the tags between them. Hashes and back
    references change between builds and targets, and are left out.
    See https://doc.rust-lang.org/rustc/symbol-mangling/v0.html."""
    token = re.compile(r"[sB][0-9a-zA-Z]*_|K[a-z][0-9a-f]*_|[LG][0-9]*_|([1-9][0-9]*)_?")
    symbol = symbol.split(".")[0]
    parts = []
    position = 0
    while match := token.search(symbol, position):
        parts.append(symbol[position:match.start()])
        position = match.end() + int(match[1] or 0)
        if match[1]:
            parts.append(symbol[match.start():position])
    # A single letter would also match inside a name or a hash.
    return [part for part in parts if len(part) > 1]


def is_name(part):
    return part[0] in "123456789"


def contains_in_order(symbol, pattern):
    position = 0
    for part in pattern:
        position = symbol.find(part, position)
        if position < 0:
            return False
        position += len(part)
    return True


class PatternChooser:
    """Covers functions with few patterns. A pattern is a sequence of parts that a symbol must contain."""

    def __init__(self, functions):
        self.functions = functions
        self.parts = {address: stable_parts(function.symbol) for address, function in functions.items()}
        self.unplaced = set(functions)
        self.by_name = defaultdict(set)
        for address, parts in self.parts.items():
            for name in filter(is_name, parts):
                self.by_name[name].add(address)

    def matches(self, pattern):
        with_name = sorted((self.by_name[name] for name in filter(is_name, pattern)), key=len)
        candidates = set.intersection(*with_name, self.unplaced)
        return {address for address in candidates if contains_in_order(self.functions[address].symbol, pattern)}

    def size(self, addresses):
        return sum(self.functions[address].size for address in addresses)

    def shortest_pattern(self, address, used):
        """Drops tags and then names from a symbol, for as long as the pattern matches little more unused code."""
        kept = dict(enumerate(self.parts[address]))
        unavoidable = self.size(self.matches(kept.values()) - used)
        for index in sorted(reversed(kept), key=lambda index: is_name(kept[index])):
            shorter = [part for other, part in kept.items() if other != index]
            if sum(map(is_name, shorter)) < 2:
                break
            matched = self.matches(shorter)
            if self.size(matched - used) <= unavoidable + UNUSED_BYTES + UNUSED_FRACTION * self.size(matched & used):
                del kept[index]
        return list(kept.values())

    def cover(self, used):
        """Returns patterns for the functions in `used` that no earlier pattern matches."""
        patterns = []
        unplaced_before = self.size(self.unplaced)
        for address in sorted(used, key=lambda address: (len(self.parts[address]), self.parts[address])):
            if address in self.unplaced:
                patterns.append(self.shortest_pattern(address, used))
                self.unplaced -= self.matches(patterns[-1])
        placed = unplaced_before - self.size(self.unplaced)
        print(f"layout: {self.size(used)} bytes had run; {len(patterns)} patterns place another {placed} bytes")
        return sorted(patterns)


def linker_script(groups):
    lines = ["/* Generated by `make layout`. See docs/footprint.md. */", "SECTIONS {", ".text.daemon : {"]
    for title, patterns in groups:
        lines += [f"/* {title} */", "*(", *(f".text.*{'*'.join(pattern)}*" for pattern in patterns), ")"]
    return "\n".join([*lines, "}", "} INSERT BEFORE .text;", ""])


def main():
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    binaries = [os.path.abspath(path) for path in sys.argv[1:]]
    functions = read_functions(binaries[0])
    with tempfile.TemporaryDirectory() as directory:
        idle, operations = Tracer(functions).run([ROOT / "tools/layout-workload.sh", *binaries, directory])
    chooser = PatternChooser(functions)
    groups = [("Starting and idling", chooser.cover(idle)), ("Common operations", chooser.cover(operations))]
    groups += [(module, [[f"{len(name)}{name}" for name in module.split()]]) for module in UNTRACED_MODULES]
    (ROOT / "agent/layout.ld").write_text(linker_script(groups))


if __name__ == "__main__":
    main()
