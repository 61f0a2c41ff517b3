"""What each role of a system uses."""

import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from .systems import System

TIME, WAKE_UPS, CALLS, WRITTEN = MEASURES = ("Processor µs", "Wake-ups", "System calls", "Bytes written")
EVENTS = {"context-switches": WAKE_UPS, "raw_syscalls:sys_enter": CALLS}
DISK = "the machine's disks"

# By role and measure.
Costs = Counter[tuple[str, str]]


def totals(system: System) -> Costs:
    """Each process includes its ended children."""
    costs: Costs = Counter()
    for process in system.processes():
        with suppress(OSError):
            reaped = sum(map(int, Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[13:15]))
            # The clock that `clock_getcpuclockid` returns, which is finer than a tick.
            own = time.clock_gettime_ns(~process.pid << 3 | 2) // 1000
            costs[process.role, TIME] += own + reaped * 1_000_000 // os.sysconf("SC_CLK_TCK")
            io = fields(f"/proc/{process.pid}/io")
            costs[process.role, WRITTEN] += io["write_bytes:"] - io["cancelled_write_bytes:"]
    costs[DISK, WRITTEN] = fields("/proc/vmstat")["pgpgout"] * 1024
    return costs


def fields(path: str) -> dict[str, int]:
    return {name: int(value) for name, value in map(str.split, Path(path).read_text().splitlines())}


@contextmanager
def accounted(system: System) -> Iterator[Costs]:
    """The kernel's own accounts, which cost nothing. The result is complete after the block."""
    costs: Costs = Counter()
    costs.subtract(totals(system))
    yield costs
    costs.update(totals(system))


def start_perf(stack: ExitStack, system: System, role: str) -> subprocess.Popen[str]:
    """It counts while its command runs, which is until the end of the input."""
    # A process may exit before perf has attached to it.
    for _ in range(3):
        pids = ",".join(str(process.pid) for process in system.processes() if process.role == role)
        command, pipe = ["perf", "stat", "-x,", "-e", ",".join(EVENTS), "-p", pids, "sh", "-c", "echo; cat"], subprocess.PIPE
        perf = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True))
        if perf.stdout and perf.stdout.readline():
            return perf
    sys.exit(f"error: perf failed:\n{perf.communicate()[1]}")


@contextmanager
def traced(system: System) -> Iterator[Costs]:
    """The same for the counts of `perf`, which slow every system call."""
    costs: Costs = Counter()
    with ExitStack() as stack:
        counters = {role: start_perf(stack, system, role) for role in {process.role for process in system.processes()}}
        yield costs
        for role, perf in counters.items():
            for line in perf.communicate()[1].splitlines():
                match line.split(","):
                    case [count, _, event, *_] if event in EVENTS:
                        costs[role, EVENTS[event]] = 0 if count == "<not counted>" else int(count)


def settle(seconds: int) -> None:
    """Waits until the host uses less than a quarter of a core, with its waits for disks."""

    def busy() -> float:
        user, nice, system, _, disk = map(int, Path("/proc/stat").read_text().split()[1:6])
        return (user + nice + system + disk) / os.sysconf("SC_CLK_TCK")

    for _ in range(seconds * 4):
        before = busy()
        time.sleep(0.25)
        if busy() - before < 0.25 / 4:
            return
    print(f"warning: the host is still busy after {seconds} s", file=sys.stderr)
