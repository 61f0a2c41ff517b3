"""Measures what a database costs when it is larger than every cache and the object store is slow."""

import argparse
import math
import os
import platform
import shutil
import signal
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from cluster import Cluster, Failure
from report import Report, compare, show
from usage import Monitor
from workload import Table

QUIET_SECONDS, SETTLE_SECONDS = 5, 180


def settle(monitor: Monitor) -> None:
    """Waits for the compactions that the writes have caused."""
    deadline, before = time.monotonic() + SETTLE_SECONDS, monitor.counters()
    while time.monotonic() < deadline:
        time.sleep(QUIET_SECONDS)
        now = monitor.counters()
        is_idle = now["cpu_seconds"]["pageserver"] - before["cpu_seconds"]["pageserver"] < QUIET_SECONDS / 50
        if is_idle and now["uploaded_bytes"]["layers"] == before["uploaded_bytes"]["layers"]:
            return
        before = now
    print(f"warning: the pageserver is still busy after {SETTLE_SECONDS} s", file=sys.stderr)


def measure(options: argparse.Namespace, cluster: Cluster, monitor: Monitor) -> None:
    size, half_seconds, rate = round(options.gigabytes * 1e9), options.minutes * 30, options.rate * options.gigabytes
    disk_budget, compute_cache, planned = size // 3, size // 10, 2 * round(half_seconds * rate)
    setup = vars(options) | {
        "build": cluster.run(cluster.program, "--version"),
        "postgres": cluster.run(cluster.pg_bin / "postgres", "--version"),
        "machine": f"{platform.platform()}, {os.cpu_count()} processors",
        "load_average": round(os.getloadavg()[0], 2),
        "disk_budget_bytes": disk_budget,
        "compute_cache_bytes": compute_cache,
        "planned_updates": planned,
    }
    cluster.run(cluster.pg_bin / "pg_amcheck", "--version")
    cluster.start(options.delay_ms, disk_budget, compute_cache, options.pageserver_option)
    cluster.lakebed("tenant", "create", "bench", "--shards", str(options.shards), "--pg-bin", cluster.pg_bin)
    cluster.lakebed("endpoint", "update", "bench-main", "--idle-timeout", "none", "--set", f"shared_buffers={max(size // 50 >> 20, 4)}MB")
    table = Table(cluster, size)
    report = Report(options.output, setup, disk_budget, monitor, table)
    with report.phase("load"):
        table.load()
    with report.phase("update-1"):
        table.update(half_seconds, rate)
    midpoint, checksum_at_midpoint = cluster.sql("SELECT now()"), table.checksum()
    with report.phase("update-2"):
        table.update(half_seconds, rate)
    if table.updated < planned:
        print(f"warning: only {table.updated} of {planned} updates ran; lower --rate in both runs", file=sys.stderr)
    with report.phase("settle"):
        settle(monitor)
    with report.phase("lose-disk"):
        cluster.lose_pageserver_disk()
        table.verify_sample()
    with report.phase("scan"):
        table.verify_all(table.checksum())
    with report.phase("restore"):
        cluster.lakebed("restore", "bench/main", "--at", midpoint, "--yes")
        cluster.sql("SELECT 1")
    with report.phase("scan-restored"):
        table.verify_all(checksum_at_midpoint)
    with report.phase("amcheck"):
        table.amcheck(options.heapallindexed)
    report.save(complete=True)
    show("total", report.total)


def run(options: argparse.Namespace) -> None:
    needed, free = 3.5 * options.gigabytes + 3, shutil.disk_usage(options.dir).free / 1e9
    if free < needed:
        raise Failure(f"the run needs {needed:.0f} GB in {options.dir}, and {free:.0f} GB are free; choose another --dir")
    home = Path(tempfile.mkdtemp(prefix="lakebed-", dir=options.dir)).resolve()
    home.chmod(0o755)
    print(f"{time.strftime('%T')} logs are in {home}, which is removed if the run succeeds", flush=True)
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    cluster = Cluster(home, options.program.resolve(), options.pg_bin.resolve())
    try:
        with closing(Monitor(cluster, options.limit_minutes * 60)) as monitor:
            measure(options, cluster, monitor)
    finally:
        cluster.stop()
    shutil.rmtree(home)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 benches/scale", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    add = commands.add_parser("run", help="measure one size", formatter_class=argparse.ArgumentDefaultsHelpFormatter).add_argument
    add("output", type=Path, help="JSON file, rewritten after each phase")
    add("--program", type=Path, default="target/release/lakebed", help="the lakebed to measure")
    add("--pg-bin", type=Path, required=True, default=argparse.SUPPRESS, help="directory of the Postgres binaries")
    add("--gigabytes", type=float, default=10, help="size of the table")
    add("--minutes", type=float, default=20, help="duration of the updates")
    add("--rate", type=float, default=10, help="updates a second for each gigabyte")
    add("--delay-ms", type=float, default=30, help="delay of each request to the store")
    add("--shards", type=int, default=0, help="shards of the tenant; 0 uses the controller's default")
    add("--pageserver-option", action="append", default=[], metavar="KEY=VALUE", help="further line of TOML; repeatable")
    add("--heapallindexed", action="store_true", help="pass this to pg_amcheck, at the cost of another scan")
    add("--limit-minutes", type=float, default=180, help="time limit of the whole run")
    add("--dir", type=Path, default="/var/tmp", help="where to keep the bucket and the roles' files")
    add = commands.add_parser("compare", help="print the ratios of two results").add_argument
    add("small", type=Path)
    add("large", type=Path)
    options = parser.parse_args()
    for name, least in {"gigabytes": 0.05, "minutes": 0, "rate": 0, "delay_ms": 0, "shards": 0, "limit_minutes": 0}.items():
        if not least <= getattr(options, name, least) < math.inf:
            parser.error(f"--{name.replace('_', '-')} must be a number of at least {least}")
    return options


def main() -> None:
    options = parse()
    try:
        if options.command == "run":
            run(options)
        else:
            compare(options.small, options.large)
    except (Failure, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted")


if __name__ == "__main__":
    main()
