"""Minutes of writes to data of eight times the primary's memory, with a limited volume for each host. The systems run one after the other."""

import argparse
import json
import os
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from .cloud import Zones
from .costs import TIME, accounted, settle
from .report import heading, line
from .systems import PRIMARY_HOST, Servers, System, Tier, split_cores
from .volumes import Volumes, own_group
from .workloads import Workloads

DATA_TO_MEMORY = 8
# The size of each row's data for a unit of scale.
MIB_BY_ROW = {"tpcb-16": 14.95, "tpcb-64": 14.95, "order-entry": 38.5}
CACHES = {"local": "cache on a local disk", "volume": "cache on the volume"}
STOCK_HOSTS = {"standbys": "primary", "standby1": "standby-1", "standby2": "standby-2"}


@dataclass
class Result:
    row: str
    system: str
    # A key of CACHES; empty for stock Postgres.
    cache: str
    seconds: int
    data_to_memory: float
    per_second: float
    worst_second: int
    p50_ms: float
    p99_ms: float
    # For each transaction, by role.
    processor_us: dict[str, float]
    # For each second, by host: reads, their bytes, writes and their bytes.
    disks: dict[str, list[float]]


def tuned(memory: int) -> list[str]:
    """What an administrator would set on stock Postgres."""
    return [
        f"shared_buffers={memory // 4}MB", f"effective_cache_size={memory // 4 * 3}MB", f"maintenance_work_mem={memory // 16}MB", "wal_buffers=16MB",
        "wal_compression=lz4", "max_wal_size=8GB", "min_wal_size=2GB", "checkpoint_timeout=15min", "effective_io_concurrency=200",
    ]


@dataclass
class Trial:
    """One system with the data of one row, under the limits."""

    system: System
    volumes: Volumes
    workloads: Workloads
    cache: str
    data_to_memory: float

    def measure(self, row: str, seconds: int) -> Result:
        def traffic() -> dict[str, list[int]]:
            return {host: volume.traffic() for host, volume in self.volumes.by_host.items()}

        with tempfile.TemporaryDirectory() as logs:
            with accounted(self.system) as costs:
                before, began = traffic(), time.monotonic()
                work = replace(self.workloads, seconds=seconds, log=Path(logs, "log")).work(row)
                after, elapsed = traffic(), time.monotonic() - began
                # A backend counts towards its parent once it has exited.
                time.sleep(0.5)
            fields = (text.split() for log in Path(logs).iterdir() for text in log.read_text().splitlines())
            ended = [(int(words[2]) / 1000, int(words[4])) for words in fields if words[2].isdigit()]
        times, by_second = sorted(milliseconds for milliseconds, _ in ended), Counter(second for _, second in ended)
        worst = min((by_second[second] for second in range(min(by_second) + 1, min(by_second) + seconds)), default=len(ended))
        return Result(
            row, self.system.name, self.cache, seconds, self.data_to_memory, work.per_second, worst,
            times[len(times) // 2], times[len(times) * 99 // 100],
            {role: cost / work.units for (role, measure), cost in sorted(costs.items()) if measure == TIME},
            {host: [(end - start) / elapsed for start, end in zip(before[host], after[host])] for host in after},
        )


@dataclass
class Site:
    """What all trials share."""

    options: argparse.Namespace
    home: Path
    zones: Zones
    cores: tuple[set[int], set[int]]

    def start(self, stack: ExitStack, row: str, name: str, build: tuple[Path, str] | None) -> Trial:
        """`build` is a program and where its cache is, or `None` for stock Postgres."""
        options, home = self.options, Path(stack.enter_context(tempfile.TemporaryDirectory(dir=self.home)))
        home.chmod(0o755)
        volumes, memory = Volumes(stack, home), own_group("memory") / f"lakebed-primary-{os.getpid()}"
        memory.mkdir()
        stack.callback(memory.rmdir)
        if build:
            with ExitStack() as first_start:
                Servers(first_start, home, options.pg_bin, options.set).lakebed(name, build[0], options.up_option, home / "tier")
                Tier(build[0], home / "tier").command("endpoint", "update", "main", f"--size={len(self.cores[0])}x{options.memory}MiB")
        storage = {path.name: path.name for role in ("safekeeper", "pageserver") for path in sorted(home.glob(f"tier/{role}-*"))}
        for directory, host in ({"computes": "primary", **storage} if build else STOCK_HOSTS).items():
            volumes.mount(host, (home / "tier" if build else home) / directory)
        if build:
            system = Servers(stack, home, options.pg_bin, options.set).lakebed(name, build[0], options.up_option, home / "tier")
        else:
            system = Servers(stack, home, options.pg_bin, [*tuned(options.memory), *options.set]).baseline(name)
        self.confine(system, memory)
        workloads = Workloads(options.pg_bin, system.port, system, round(DATA_TO_MEMORY * options.memory / MIB_BY_ROW[row]), 0, False, False)
        workloads.prepare(row)
        size = int(workloads.sql("select pg_database_size('postgres')"))
        os.sync()
        (memory / "memory.limit_in_bytes").write_text(f"{options.memory}M")
        volumes.by_host["primary"].limit_dirty_pages(options.memory << 20)
        settle(options.settle_seconds)
        self.zones.apply(system)
        stack.callback(self.zones.forget, system)
        cache = build[1] if build else ""
        volumes.limit(options.volume_share, {"primary"} if cache == "local" else set())
        return Trial(system, volumes, workloads, cache, size / (options.memory << 20))

    def confine(self, system: System, memory: Path) -> None:
        system.pin(*self.cores)
        for process in system.processes():
            if process.role in PRIMARY_HOST:
                with suppress(ProcessLookupError):
                    (memory / "cgroup.procs").write_text(str(process.pid))


def print_tables(rows: list[list[Result]]) -> None:
    """The baseline is the first of each row."""
    heading("Row", "System", "Data to memory", "Per second", "Against stock", "p50, ms", "p99, ms", "Against stock", "Worst second")
    for stock, own in ((results[0], own) for results in rows for own in results):
        speed, tail = ("", "") if own is stock else (f"{own.per_second / stock.per_second:.2f}", f"{own.p99_ms / stock.p99_ms:.2f}")
        first = (f"`{own.row}`" if own is stock else "", own.system, f"{own.data_to_memory:.1f}")
        line(*first, f"{own.per_second:,.0f}", speed, f"{own.p50_ms:.1f}", f"{own.p99_ms:.0f}", tail, f"{own.worst_second:,}")
    print()
    heading("Row", "System", "Processor µs for a transaction")
    for own in (own for results in rows for own in results):
        line(f"`{own.row}`", own.system, ", ".join(f"{role} {cost:,.0f}" for role, cost in own.processor_us.items()))
    print()
    heading("Row", "System", "Host", "Reads a second", "MB", "Writes a second", "MB")
    for own in (own for results in rows for own in results):
        for host, (reads, read, writes, written) in own.disks.items():
            names = (f"`{own.row}`", own.system) if host == "primary" else ("", "")
            line(*names, host, f"{reads:,.0f}", f"{read / 1e6:.1f}", f"{writes:,.0f}", f"{written / 1e6:.1f}")


def compare(stack: ExitStack, home: Path, programs: list[Path], options: argparse.Namespace) -> None:
    cores = split_cores()
    site, rows = Site(options, home, Zones(stack), cores), []
    builds = [(f"{name}, {CACHES[cache]}", (program, cache)) for name, program in zip(options.builds, programs) for cache in options.caches]
    for row in options.rows:
        results: list[Result] = []
        for name, build in [("standbys", None), *builds]:
            with ExitStack() as servers:
                trial = site.start(servers, row, name, build)
                trial.measure(row, max(1, options.seconds // 20))
                results.append(trial.measure(row, options.seconds))
            print(f"{row}, {name}: {results[-1].per_second:.1f}", file=sys.stderr)
            if options.json:
                print(json.dumps({"bench": "sustained", **asdict(results[-1])}), flush=True)
        rows.append(results)
    if not options.json:
        print_tables(rows)
