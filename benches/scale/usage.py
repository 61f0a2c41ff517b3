"""Samples the processor time, memory and disk of a cluster from /proc."""

import json
import os
import shutil
import signal
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cluster import Cluster

# Values by measure, and then by role or kind.
Figures = dict[str, dict[str, float]]

SAMPLE_SECONDS = 0.5
MIN_FREE_BYTES = 1 << 30


def read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.read(4096)


class Process:
    def __init__(self, pid: int) -> None:
        fields = read(f"/proc/{pid}/stat").rpartition(b")")[2].split()
        self.pid, self.parent, self.started = pid, int(fields[1]), int(fields[19])
        seconds = [int(ticks) / os.sysconf("SC_CLK_TCK") for ticks in fields[11:15]]
        self.own_seconds, self.reaped_seconds = sum(seconds[:2]), sum(seconds[2:])

    def anonymous_bytes(self) -> int:
        with suppress(OSError, ValueError):
            _, resident, shared, *_ = map(int, read(f"/proc/{self.pid}/statm").split())
            return (resident - shared) * os.sysconf("SC_PAGESIZE")
        return 0


def processes(roles: dict[int, str]) -> Iterator[tuple[str, Process]]:
    """The processes with the given IDs and their descendants, each with its role."""
    children = defaultdict(list)
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError):
            process = Process(int(name))
            children[process.parent].append(process)
    pending = [(roles[process.pid], process) for process in children[os.getpid()] if process.pid in roles]
    while pending:
        role, process = pending.pop()
        yield role, process
        child_role = {"agent": "sidecar", "sidecar": "postgres"}.get(role, role)
        pending += [(child_role, child) for child in children[process.pid]]


def disk_bytes(directory: Path, pid: int) -> int:
    """Allocated bytes, including those of deleted files that the process has open."""
    paths = [f"{parent}/{name}" for parent, _, names in os.walk(directory) for name in names]
    with suppress(OSError):
        for descriptor in os.scandir(f"/proc/{pid}/fd"):
            with suppress(OSError):
                target = os.readlink(descriptor)
                if target.startswith(f"{directory}/") and target.endswith(" (deleted)"):
                    paths.append(descriptor.path)
    blocks = {}
    for path in paths:
        with suppress(OSError):
            status = os.stat(path)
            blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


class Monitor:
    """Samples in the background, and interrupts the run if a role exits, the disk fills or the time limit passes."""

    def __init__(self, cluster: Cluster, limit_seconds: float) -> None:
        self.cluster, self.deadline = cluster, time.monotonic() + limit_seconds
        self.lock, self.stopped = threading.Lock(), threading.Event()
        # The last sample of each process, which also counts after its exit.
        self.seconds: dict[tuple[str, int, int], float] = {}
        self.compute_seconds = 0.0
        self.peaks: Figures = {}
        self.thread = threading.Thread(target=self.watch)
        self.thread.start()

    def close(self) -> None:
        self.stopped.set()
        self.thread.join()

    def watch(self) -> None:
        while not self.stopped.wait(SAMPLE_SECONDS):
            with self.lock:
                self.sample()
            if problem := self.problem():
                print(f"error: {problem}", file=sys.stderr)
                os.kill(os.getpid(), signal.SIGTERM)
                return

    def problem(self) -> str | None:
        for role, process in self.cluster.processes.copy().items():
            if process.poll() is not None and self.cluster.processes.get(role) is process:
                return f"the {role} exited with status {process.returncode}"
        if shutil.disk_usage(self.cluster.home).free < MIN_FREE_BYTES:
            return "the disk is nearly full"
        return "the run exceeded --limit-minutes" if time.monotonic() > self.deadline else None

    def sample(self) -> None:
        roles = {process.pid: role for role, process in self.cluster.processes.copy().items()}
        memory: defaultdict[str, int] = defaultdict(int)
        # Backends can exit between two samples, so their time is taken from the processes that reap them.
        self.compute_seconds = 0
        for role, process in processes(roles):
            memory[role] += process.anonymous_bytes()
            if role != "postgres":
                self.seconds[role, process.pid, process.started] = process.own_seconds
            if role in ("agent", "sidecar", "postgres"):
                self.compute_seconds += process.own_seconds + process.reaped_seconds
        disk = {role: disk_bytes(self.cluster.home / role, pid) for pid, role in roles.items() if role in ("pageserver", "safekeeper")}
        for measure, values in (("peak_memory_bytes", memory), ("peak_disk_bytes", disk)):
            peaks = self.peaks.setdefault(measure, {})
            for role, value in values.items():
                peaks[role] = max(peaks.get(role, 0), value)

    def counters(self) -> Figures:
        """Totals since the start, and the present `bucket_bytes`."""
        cpu: defaultdict[str, float] = defaultdict(float)
        with self.lock:
            self.sample()
            for (role, _, _), seconds in self.seconds.items():
                cpu[role] += seconds
            cpu["postgres"] = self.compute_seconds - cpu["agent"] - cpu["sidecar"]
        harness = {"store": cpu.pop("store", 0), "script": time.process_time()}
        return {"cpu_seconds": cpu, "harness_cpu_seconds": harness, **json.loads(self.cluster.get("store", "/"))}

    def take_peaks(self) -> Figures:
        with self.lock:
            peaks, self.peaks = self.peaks, {}
        return peaks
