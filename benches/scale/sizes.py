"""Measures how an endpoint with a range of sizes follows its load, and how many such endpoints share an agent.

Prints one JSON object for each check. It needs root, two processors and 8 GiB. benches/README.md describes the method.
"""

import argparse
import json
import os
import re
import signal
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from cluster import Cluster, Failure

GIB = 1 << 30
RANGE = ("--size=0.25x512MiB..1x2GiB",)
FIXED = ("--size=1x2GiB", "--min-cpus=1", "--min-memory=2GiB")
# With buffers of the user's choice, no handover interrupts a measurement.
USUAL = ("--idle-timeout=1h", "--set=shared_buffers=128MB", "--set=autovacuum=off")
QUERY = "select count(*) from generate_series(1, 20000)"
# The days are 25 times faster, so each turn stands for twelve minutes of an hour.
SAMPLE_MS, TURNS, TURN_SECONDS = 200, 5, 29
SHORT_TURN_SECONDS, ROUNDS = 3, 7
# Of its top, a database uses this much during its turn.
PEAK = 0.65


def report(check: str, **figures: object) -> None:
    rounded = {name: round(value, 3) if isinstance(value, float) else value for name, value in figures.items()}
    print(json.dumps({"benchmark": "ranges", "check": check} | rounded), flush=True)


def wait_until(what: str, condition: Callable[[], bool]) -> float:
    began = time.monotonic()
    while not condition():
        if time.monotonic() > began + 300:
            raise Failure(f"timed out waiting for {what}")
        time.sleep(0.5)
    return time.monotonic() - began


class Benchmark:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.script = cluster, cluster.home / "query.sql"
        self.script.write_text(QUERY)
        cluster.lakebed("tenant", "create", "bench", "--shards", "1", "--pg-bin", cluster.pg_bin)

    def create(self, branch: str, *options: str) -> None:
        self.cluster.lakebed("branch", "create", f"bench/{branch}")
        self.update(branch, *USUAL, *options)
        self.sql(branch, "select")

    def update(self, branch: str, *options: str) -> None:
        self.cluster.lakebed("endpoint", "update", f"bench-{branch}", *options)

    def suspend(self, *branches: str) -> None:
        for branch in branches:
            self.cluster.lakebed("endpoint", "suspend", f"bench-{branch}", "--force")

    def show(self, branch: str) -> Any:
        return json.loads(self.cluster.lakebed("endpoint", "show", f"bench-{branch}", "--json"))

    def sql(self, branch: str, statement: str) -> str:
        return self.cluster.run(*self.cluster.psql()[:-1], f"{self.cluster.connection}@bench-{branch}", "-c", statement)

    def reserved(self, what: str = "cpus") -> dict[str, float]:
        """By branch. The agent's metrics are newer than what the controller knows."""
        metrics = self.cluster.get("agent", "/metrics").decode()
        return {name: float(value) for name, value in re.findall(rf'size_{what}{{endpoint="bench-(\w+)"}} (\S+)', metrics)}

    def pgbench(self, branch: str, seconds: int, *options: str) -> list[str]:
        command = [str(self.cluster.pg_bin / "pgbench"), "-n", "-f", str(self.script), "-c", "2", "-T", str(seconds)]
        return [*command, *options, f"{self.cluster.connection}@bench-{branch}"]

    def rate(self, branch: str) -> float:
        return float(re.findall(r"tps = (\S+)", self.cluster.run(*self.pgbench(branch, 4)))[0])

    @contextmanager
    def busy(self, branch: str, seconds: int = 3600, *options: str) -> Iterator[subprocess.Popen[bytes]]:
        command = self.pgbench(branch, seconds, *options)
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, cwd=self.cluster.home, env=self.cluster.environment) as load:
            try:
                yield load
            finally:
                load.terminate()

    def burst(self) -> None:
        self.create("ranged", *RANGE)
        self.create("fixed", *FIXED)
        self.create("neighbour")
        wait_until("the bottom", lambda: self.reserved().get("ranged") == 0.25)
        time.sleep(10)
        with self.busy("neighbour", 3600, "-c", "4"):
            with self.busy("ranged"):
                seconds = wait_until("the top", lambda: self.reserved()["ranged"] == 1)
            ratios = [self.rate("ranged") / self.rate("fixed") for _ in range(3)]
        report("burst", seconds_to_top=seconds, throughput_ratio=statistics.median(ratios))
        self.suspend("ranged", "fixed", "neighbour")

    def memory(self) -> None:
        self.create("pages", *RANGE)
        wait_until("the bottom", lambda: self.reserved("memory_bytes").get("pages") == GIB / 2)
        began = self.sql("pages", "select pg_postmaster_start_time()")
        allocated = int(self.sql("pages", "select length(repeat('x', 1000000000 + (0 * random())::int))"))
        report("allocation", bytes=allocated, killed=self.sql("pages", "select pg_postmaster_start_time()") != began)
        pages = GIB // 8192
        for table in ("hot", "scanned"):
            # One row fills a page.
            self.sql("pages", f"create table {table} with (fillfactor = 10) as select repeat('x', 700) from generate_series(1, {pages})")

        def estimate() -> int:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{self.show('pages')['admin']}/metrics") as response:
                metrics = response.read().decode()
            return int(re.findall(r"^lakebed_compute_working_set_bytes (\d+)", metrics, re.MULTILINE)[0])

        for count in (pages // 2, pages):
            ids = f"select format('(%s,1)', floor(random() * {count}))::tid from generate_series(1, 500)"
            self.sql("pages", f"do $$ begin for i in 1..{count * 8 // 500} loop perform count(*) from hot where ctid = any(array({ids})); end loop; end $$")
            report("working-set", bytes=count * 8192, estimate_ratio=estimate() / (count * 8192))
        self.sql("pages", "select count(*) from scanned")
        report("working-set-after-scan", bytes=GIB, estimate_ratio=estimate() / GIB)
        self.suspend("pages")

    def day(self, branches: list[str], rate: float, seconds: int, seed: int = 0) -> tuple[float, list[float]]:
        """Gives each branch its turn. Returns the p99 in milliseconds, and the reservations that were seen."""
        sizes: list[float] = []
        for branch in branches:
            # A first query fetches catalogs, which would count against the side with more databases.
            self.sql(branch, QUERY)
        for turn, branch in enumerate(branches):
            arrivals = f"--rate={rate}", f"--random-seed={seed * TURNS + turn}"
            with self.busy(branch, seconds, *arrivals, "--log", "--log-prefix=latencies") as load:
                while load.poll() is None:
                    sizes += self.reserved().values()
                    time.sleep(1)
                if load.returncode:
                    raise Failure(f"pgbench failed on {branch}")
        micros = []
        for log in self.cluster.home.glob("latencies.*"):
            micros += [int(line.split()[2]) for line in log.read_text().splitlines()]
            log.unlink()
        return statistics.quantiles(micros, n=100)[-1] / 1000, sizes

    def fits(self, branch: str) -> bool:
        """Whether a fixed reservation is admitted. That of a stopped compute can last a few seconds."""
        self.cluster.lakebed("branch", "create", f"bench/{branch}")
        self.update(branch, *USUAL, *FIXED)
        for _ in range(10):
            try:
                self.cluster.lakebed("endpoint", "start", f"bench-{branch}")
                return True
            except Failure as refusal:
                if "room" not in str(refusal):
                    raise
            time.sleep(1)
        return False

    def density(self) -> None:
        self.cluster.environment["LAKEBED_TEST_SIZING_MS"] = str(SAMPLE_MS)
        self.cluster.restart("agent")
        del self.cluster.environment["LAKEBED_TEST_SIZING_MS"]
        fixed: list[str] = []
        while len(fixed) < TURNS and self.fits(branch := f"f{len(fixed)}"):
            fixed.append(branch)
        rate = PEAK * self.rate(fixed[0])
        self.suspend(*fixed)
        ranged = [f"r{number}" for number in range(TURNS)]
        for branch in ranged:
            self.create(branch, *RANGE)
        # The first turn then follows another, as in a longer run.
        self.day(ranged[-1:], rate, TURN_SECONDS)
        _, sizes = self.day(ranged, rate, TURN_SECONDS)
        report("busy-a-fifth", mean_share_of_top=statistics.mean(sizes), peak_share_of_top=max(sizes))
        self.suspend(*ranged)
        # Fast samples take processor time that a real agent does not.
        wait_until("the room", lambda: "reserving" not in self.cluster.lakebed("status"))
        self.cluster.restart("agent")

        def p99(branches: list[str], seed: int) -> float:
            millis, _ = self.day([branches[turn % len(branches)] for turn in range(TURNS)], rate, SHORT_TURN_SECONDS, seed)
            self.suspend(*branches)
            wait_until("the room", lambda: "reserving" not in self.cluster.lakebed("status"))
            return millis

        # A queue's tail magnifies any drift of the machine's speed, and any bunching of arrivals.
        # The sides therefore alternate, and get the same arrivals.
        rounds = [(p99(fixed, seed), p99(ranged, seed)) for seed in range(ROUNDS)]
        ratio = statistics.median(own / baseline for baseline, own in rounds)
        report("density", fixed=len(fixed), ranged=len(ranged), p99_ratio=ratio, p99_ms=[[round(it, 1) for it in pair] for pair in rounds])

    def move(self) -> None:
        self.update("ranged", "--auto-move=on")
        self.update("neighbour", "--min-cpus=1.75")
        for branch in ("neighbour", "ranged"):
            self.sql(branch, "select")
        self.cluster.add_agent("agent-2")
        # Both agents report the load of this host, which must seem to have room for the compute twice.
        with self.busy("ranged", 3600, f"--rate={0.4 * self.rate('ranged')}") as load:
            seconds = wait_until("the move", lambda: self.show("ranged")["agent"] == "agent-2")
            wait_until("growth", lambda: (self.show("ranged")["current_size"] or {}).get("cpus", 0) >= 0.5)
            # A pgbench whose sessions have ended exits.
            report("move", seconds=seconds, moves=self.cluster.lakebed("audit").count("MoveEndpoint"), sessions_ended=load.poll() is not None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--lakebed", type=Path, default="target/release/lakebed", help="the program")
    parser.add_argument("--pg-bin", type=Path, default="/usr/lib/postgresql/15/bin", help="the Postgres binaries")
    options = parser.parse_args()
    if os.getuid() != 0 or len(processors := sorted(os.sched_getaffinity(0))) < 2:
        parser.error("it needs root for control groups, and two processors")
    os.sched_setaffinity(0, processors[:2])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        os.chmod(home, 0o755)
        cluster = Cluster(Path(home).resolve(), options.lakebed.resolve(), options.pg_bin.resolve())
        stack.callback(cluster.stop)
        cluster.start(1, 8 * GIB, 8 * GIB, [])
        benchmark = Benchmark(cluster)
        benchmark.burst()
        benchmark.memory()
        benchmark.move()
        benchmark.suspend("ranged", "neighbour")
        # A drain would wake an endpoint that it still takes for running.
        wait_until("the suspension", lambda: "reserving" not in cluster.lakebed("status"))
        cluster.lakebed("node", "drain", "agent-2")
        benchmark.density()


if __name__ == "__main__":
    main()
