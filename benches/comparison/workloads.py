"""The rows of a comparison."""

import re
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from .commands import REPOSITORY, run
from .costs import Costs, accounted, settle
from .systems import System, evict

# What each row counts. The speed of a scan is in rows.
ROWS = {
    "tpcb-16": "transaction", "sysbench-write": "transaction", "tpcb-1": "transaction", "tpcb-64": "transaction", "tpcb-256": "transaction",
    "order-entry": "transaction", "load": "MB", "sysbench-load": "row", "ddl": "table", "create-database": "database",
    "select-16": "select", "branch-scan": "page", "wake-scan": "page", "branch-points": "select", "idle": "second",
}
# They measure the first queries of a compute of their own.
COLD_ROWS = {"branch-scan", "wake-scan", "branch-points"}
ORDER_ENTRY = {"new_order": 45, "payment": 43, "order_status": 4, "delivery": 4, "stock_level": 4}


@dataclass
class Work:
    units: float
    per_second: float
    # In place of those of the whole round.
    costs: Costs | None = None


def timed(units: float, work: Callable[[], object]) -> Work:
    began = time.monotonic()
    work()
    return Work(units, units / (time.monotonic() - began))


def number(pattern: str, output: str) -> float:
    if not (found := re.search(pattern + r"\s*([\d.]+)", output)):
        sys.exit(f"error: the workload reported no result, perhaps because --seconds is too short:\n{output}")
    return float(found[1])


@dataclass
class Workloads:
    """The rows, on one system."""

    pg_bin: Path
    port: int
    system: System
    scale: int
    seconds: int
    from_disk: bool
    used: bool
    # Where pgbench logs each transaction.
    log: Path | None = None

    def sql(self, script: str) -> str:
        return run(self.pg_bin / "psql", "-XqAt", "-v", "ON_ERROR_STOP=1", "-p", self.port, text=script)

    def pgbench(self, *options: object) -> str:
        return run(self.pg_bin / "pgbench", "-p", self.port, *options)

    def sysbench(self, *options: object) -> str:
        server = ["--db-driver=pgsql", "--pgsql-host=127.0.0.1", f"--pgsql-port={self.port}", "--pgsql-user=postgres", "--pgsql-db=postgres"]
        return run("sysbench", "oltp_write_only", *server, "--tables=4", f"--table-size={self.scale * 10_000}", "--rand-type=uniform", *options)

    def prepare(self, row: str) -> None:
        # Autovacuum would otherwise work on the previous row's tables.
        self.sql("drop schema public cascade; create schema public;")
        if row.startswith(("tpcb-", "select-")) or row in COLD_ROWS:
            self.pgbench("-iq", "-s", self.scale)
            if self.used:
                self.sql("update pgbench_accounts set abalance = 1 where aid % 10 = 0; vacuum analyze;")
        elif row == "sysbench-write":
            self.sysbench("--threads=4", "prepare")
            self.sql("vacuum analyze;")
        elif row == "order-entry":
            self.sql((REPOSITORY / "benches/tpcc/schema.sql").read_text().replace(":warehouses", str(self.warehouses())) + "vacuum analyze;")
        elif row == "load":
            rows = f"select n, md5(n::text) || md5((-n)::text) || md5((n + .5)::text) from generate_series(1, {self.scale * 40_000}) n"
            self.sql(f"create table source as {rows}; vacuum source;")
        self.sql("checkpoint;")

    def warehouses(self) -> int:
        return max(1, self.scale // 2)

    def transactions(self, clients: int, *options: object) -> Work:
        logging = ["--log", f"--log-prefix={self.log}"] if self.log else []
        output = self.pgbench("-n", "-Mprepared", "-c", clients, "-j", min(clients, 2), "-T", self.seconds, *logging, *options)
        return Work(number("actually processed:", output), number("tps =", output))

    def scan(self) -> Work:
        size = "select 'Pages:', pg_relation_size('pgbench_accounts') / 8192;"
        output = self.sql(f"set jit = off;\n\\timing on\nselect sum(abalance) from pgbench_accounts; {size}")
        return Work(number(r"Pages:\|", output), self.scale * 100_000 / number("Time:", output) * 1000)

    def points(self) -> Work:
        count = self.scale * 400
        return Work(count, number("tps =", self.pgbench("-nS", "-Mprepared", "-t", count)))

    def first_queries(self, row: str) -> Work:
        with accounted(self.system) as costs:
            work = self.points() if row == "branch-points" else self.scan()
        return replace(work, costs=costs)

    def cold(self, row: str) -> Work:
        """On a new branch, or after its restart. Stock restarts only if it is to read from the disk."""
        if not (tier := self.system.tier):
            if self.from_disk and self.system.restart:
                self.system.restart()
            return self.first_queries(row)
        branch = f"scan{time.monotonic_ns()}"
        tier.command("branch", "create", branch)
        if row == "wake-scan":
            with tier.compute(branch) as port:
                replace(self, port=port).scan()
            if self.from_disk:
                evict(tier.directory / "computes/+kept+files")
                settle(20)
        with tier.compute(branch) as port:
            work = replace(self, port=port).first_queries(row)
        tier.command("branch", "delete", branch)
        return work

    def work(self, row: str) -> Work:
        if row in COLD_ROWS:
            return self.cold(row)
        if row == "select-16":
            return self.transactions(16, "-S")
        if row.startswith("tpcb-"):
            return self.transactions(int(row.removeprefix("tpcb-")))
        if row == "order-entry":
            scripts = (f"--file={REPOSITORY}/benches/tpcc/{name}.sql@{weight}" for name, weight in ORDER_ENTRY.items())
            return self.transactions(8, "--max-tries=10", f"--define=warehouses={self.warehouses()}", *scripts)
        if row == "sysbench-write":
            output = self.sysbench("--threads=16", f"--time={self.seconds}", "run")
            return Work(number("transactions:", output), number(r"transactions:.*\(", output))
        if row == "sysbench-load":
            work = timed(self.scale * 40_000, lambda: self.sysbench("--threads=4", "prepare"))
            self.sysbench("cleanup")
            return work
        if row == "load":
            megabytes = int(self.sql("drop table if exists loaded; select pg_relation_size('source');")) / 1e6
            return timed(megabytes, lambda: self.sql("create table loaded as table source;"))
        if row == "ddl":
            statements = ("create table t{} (id int primary key, body text);\n", "drop table t{};\n")
            return timed(300, lambda: self.sql("".join(statement.format(n) for statement in statements for n in range(300))))
        if row == "idle":
            return timed(self.seconds, lambda: time.sleep(self.seconds))
        return timed(10, lambda: self.sql("create database measured; drop database measured;\n" * 10))
