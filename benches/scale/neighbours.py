"""Measures a small tenant beside a bulk load, cold scans and new branches, and beside an equal processor load from outside.

Prints one JSON object. benches/README.md describes the method.
"""

import argparse
import itertools
import json
import math
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from cluster import Cluster, Failure

SCHEMA = (
    "create extension pgcrypto",
    "create table t (k int, v bytea) with (autovacuum_enabled = off)",
    "alter table t alter v set storage plain",
)
# Each row fills a page and does not compress.
INSERT = "insert into t select n % 64, encrypt(repeat('x', 8000)::bytea, int4send(n), 'aes') from generate_series(1, {}) n"
SMALL_PAGES, SCANNED_PAGES, LOADED_PAGES = 16_000, 12_000, 2000
DISK_BUDGET, COMPUTE_CACHE = 64 << 20, 32 << 20
KINDS = ("commit", "cold_read", "store_request")
BURST, BURST_SECONDS = 8, 4
SPIN = """
import random, sys, time
while True:
    period = random.uniform(0.02, 0.1)
    end = time.monotonic() + period * float(sys.argv[1])
    while time.monotonic() < end: pass
    time.sleep(period * (1 - float(sys.argv[1])))
"""

Step = Callable[[], object]


class Session:
    """A psql that stays connected and times each statement itself."""

    def __init__(self, cluster: Cluster, endpoint: str, stack: ExitStack) -> None:
        command = [*cluster.psql()[:-1], f"{cluster.connection}@{endpoint}"]
        self.psql = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=cluster.environment)
        stack.enter_context(self.psql)
        self.run("\\timing on\nselect")

    def run(self, *statements: str) -> float:
        """Returns the milliseconds of the last statement."""
        for statement in statements:
            print(f"{statement};", file=self.psql.stdin, flush=True)
            timing = next((line for line in self.psql.stdout or () if line.startswith("Time: ")), "")
            if not timing:
                raise Failure(f"psql ended at: {statement}")
        return float(timing.split()[1])


@contextmanager
def repeating(*steps: Step) -> Iterator[None]:
    """Repeats each step on a thread of its own, and raises its error at the end."""
    stop = threading.Event()

    def repeat(step: Step) -> None:
        while not stop.is_set():
            step()

    with ThreadPoolExecutor(len(steps)) as pool:
        running = [pool.submit(repeat, step) for step in steps]
        try:
            yield
        finally:
            stop.set()
        for thread in running:
            thread.result()


@contextmanager
def spinning(threads: float) -> Iterator[None]:
    """Keeps this many threads runnable on average. Like the roles, each has a session, and so a scheduling group, of its own."""
    count = math.ceil(max(threads, 0))
    with ExitStack() as stack:
        for _ in range(count):
            process = subprocess.Popen([sys.executable, "-c", SPIN, str(threads / count)], start_new_session=True)
            stack.callback(stack.enter_context(process).kill)
        yield


class Benchmark:
    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self.cluster, self.branches = cluster, itertools.count()
        self.samples: defaultdict[str, defaultdict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        self.work: Counter[str] = Counter()
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.prepare, ("small", "scan", "load"), (SMALL_PAGES, SCANNED_PAGES, 0)))
        cluster.lose_pageserver_disk()
        endpoints = ("small-dev", "small-dev", "load-dev", "scan-dev", "scan-dev")
        self.writer, self.reader, self.loader, self.scanner, self.bitmap_scanner = (Session(cluster, name, stack) for name in endpoints)
        self.store = stack.enter_context(closing(HTTPConnection("127.0.0.1", cluster.http_port["store"], timeout=60)))
        self.writer.run("create table commits (n int)")
        self.bitmap_scanner.run("set enable_seqscan = off", "set enable_indexscan = off")
        # No page is read twice, so the compute never has it.
        self.pages = iter(random.Random(1).sample(range(SMALL_PAGES), SMALL_PAGES))

    def prepare(self, tenant: str, pages: int) -> None:
        self.cluster.lakebed("tenant", "create", tenant, "--shards", "1", "--pg-bin", self.cluster.pg_bin)
        with ExitStack() as stack:
            session = Session(self.cluster, f"{tenant}-main", stack)
            session.run(*SCHEMA, INSERT.format(pages), "vacuum freeze t")
            session.run("create index on t (k)", "alter system set shared_buffers = '16MB'")
        self.cluster.lakebed("branch", "create", f"{tenant}/dev")
        self.cluster.lakebed("endpoint", "suspend", f"{tenant}-main", "--force")

    def load(self) -> None:
        self.loader.run(INSERT.format(LOADED_PAGES))
        self.work["loaded_pages"] += LOADED_PAGES

    def scan(self) -> None:
        first = self.work["scanned_pages"] % SCANNED_PAGES
        self.scanner.run(f"select sum(length(v)) from t where ctid >= '({first},0)' and ctid < '({first + 2000},0)'")
        self.work["scanned_pages"] += 2000

    def bitmap_scan(self) -> None:
        self.bitmap_scanner.run(f"select sum(length(v)) from t where k = {self.work['bitmap_scans'] * 23 % 64}")
        self.work["bitmap_scans"] += 1

    def burst(self) -> None:
        began, names = time.monotonic(), [f"scan/burst{next(self.branches)}" for _ in range(BURST)]
        with ThreadPoolExecutor(BURST) as pool:
            list(pool.map(lambda name: self.cluster.lakebed("branch", "create", name), names))
        self.work["branches"] += BURST
        time.sleep(max(began + BURST_SECONDS - time.monotonic(), 0))

    def measure(self, phase: str, seconds: float) -> float:
        """Returns the mean number of runnable threads on the host."""
        samples, runnable = self.samples[phase], []

        def commit() -> None:
            samples["commit"].append(self.writer.run("insert into commits values (1)"))
            time.sleep(0.01)

        def read() -> None:
            samples["cold_read"].append(self.reader.run(f"select k from t where ctid = '({next(self.pages)},1)'"))

        def request() -> None:
            began = time.monotonic()
            self.store.request("HEAD", "/bench/absent")
            self.store.getresponse().read()
            samples["store_request"].append((time.monotonic() - began) * 1000)

        def count_runnable() -> None:
            time.sleep(0.02)
            runnable.append(int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0]) - 1)

        before = busy_seconds()
        with repeating(commit, read, request, count_runnable):
            time.sleep(seconds)
            samples["busy_cores"].append((busy_seconds() - before) / seconds)
        samples["runnable"] += runnable
        return sum(runnable) / len(runnable)

    def run(self, seconds: float) -> dict[str, object]:
        self.measure("warm-up", 3)
        idle = self.measure("alone", seconds / 4)
        with repeating(self.load, self.scan, self.bitmap_scan, self.burst):
            busy = self.measure("neighbours", seconds)
        # The load's flushes and compactions must not slow the reference.
        for _ in range(15):
            if self.measure("settling", 1) < idle + 0.3:
                break
        # Under load, the cluster's own threads stay runnable for longer.
        with spinning(busy - idle):
            excess = self.measure("calibration", 3) / busy
        with spinning((busy - idle) / excess):
            self.measure("outside", seconds)
        phases = {phase: summary(self.samples[phase]) for phase in ("alone", "neighbours", "outside")}
        ratios = {f"{kind}_ratio": round(phases["neighbours"][f"{kind}_p99_ms"] / phases["outside"][f"{kind}_p99_ms"], 2) for kind in KINDS}
        return {"bench": "neighbours", **ratios, **phases, "work": self.work}


def busy_seconds() -> float:
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def summary(samples: dict[str, list[float]]) -> dict[str, float]:
    figures = {name: sum(samples[name]) / len(samples[name]) for name in ("busy_cores", "runnable")}
    for kind in KINDS:
        times = sorted(samples[kind])
        figures |= {f"{kind}s": len(times), **{f"{kind}_p{p}_ms": times[len(times) * p // 100] for p in (50, 99)}}
    return {name: round(value, 2) for name, value in figures.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--lakebed", type=Path, default="target/release/lakebed", help="the program")
    parser.add_argument("--pg-bin", type=Path, default="/usr/lib/postgresql/15/bin", help="the Postgres binaries")
    parser.add_argument("--seconds", type=int, default=20, choices=range(4, 201), metavar="4..200", help="the length of a phase")
    parser.add_argument("--dir", type=Path, help="where to put the data, instead of the temporary directory")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(dir=options.dir) as home, ExitStack() as stack:
        os.chmod(home, 0o755)
        cluster = Cluster(Path(home).resolve(), options.lakebed.resolve(), options.pg_bin.resolve())
        stack.callback(cluster.stop)
        cluster.start(30, DISK_BUDGET, COMPUTE_CACHE, [f"flush_bytes = {DISK_BUDGET // 8}"])
        print(json.dumps(Benchmark(cluster, stack).run(options.seconds)), flush=True)


if __name__ == "__main__":
    main()
