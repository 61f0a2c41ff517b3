"""The clients and the report of tests/deployment/failover.

Clients use only the two surviving gateways, so no figure depends on a client's or a load balancer's timeouts.
One gateway has the load and the new logins. The other has a single open session.
"""

import argparse
import ctypes
import itertools
import json
import random
import statistics
import subprocess
import sys
import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timezone
from functools import partial

CLIENTS = 8
READS = 10
RETRY_PAUSE = 0.05
STEADY_SECONDS = 3
TIMEOUT = 120

FACTS = {
    "round": "",
    "kind": "",
    "standby": "",
    "fault": "",
    "host": "",
    "leader": "1 if the host had the leading controller",
    "shards": "shards on the host's pageserver",
}
FIGURES = {
    "rate": "commits a second before the fault",
    "commit": "seconds to the first commit, while one more client is logging in; in a move, from the last one before it",
    "rate_90": f"seconds to the start of {STEADY_SECONDS} seconds that each have 90 % of that rate",
    "notice": "seconds until an open session fails, at a gateway without new logins",
    "pages": "pages that the new primary had fetched when all of these had happened",
    "waited": "pages that queries had waited for",
}

libpq = ctypes.CDLL("libpq.so.5")
libpq.PQconnectdb.restype = libpq.PQexec.restype = ctypes.c_void_p
libpq.PQerrorMessage.restype = libpq.PQgetvalue.restype = ctypes.c_char_p
COMMAND_OK, TUPLES_OK = 1, 2
Execute = Callable[[str], str]


class SessionError(Exception):
    """A login or a query failed."""


@contextmanager
def session(database: str) -> Iterator[Execute]:
    connection = ctypes.c_void_p(libpq.PQconnectdb(database.encode()))

    def require(success: bool) -> None:
        if not success:
            raise SessionError(libpq.PQerrorMessage(connection).decode().partition("\n")[0])

    def execute(query: str) -> str:
        """Returns the first value of the last result, if there is one."""
        result = ctypes.c_void_p(libpq.PQexec(connection, query.encode()))
        status = libpq.PQresultStatus(result)
        value: bytes = libpq.PQgetvalue(result, 0, 0) if libpq.PQntuples(result) else b""
        libpq.PQclear(result)
        require(status in (COMMAND_OK, TUPLES_OK))
        return value.decode()

    try:
        require(libpq.PQstatus(connection) == 0)
        yield execute
    finally:
        libpq.PQfinish(connection)


def transaction(scale: int, row: str) -> str:
    """Returns pgbench's TPC-B transaction, with some more reads and a row for the ledger."""
    account, *others = (random.randint(1, 100_000 * scale) for _ in range(READS + 1))
    teller, branch, delta = random.randint(1, 10 * scale), random.randint(1, scale), random.randint(-5000, 5000)
    return f"""BEGIN;
        SELECT abalance FROM pgbench_accounts WHERE aid IN {tuple(others)};
        UPDATE pgbench_accounts SET abalance = abalance + {delta} WHERE aid = {account};
        UPDATE pgbench_tellers SET tbalance = tbalance + {delta} WHERE tid = {teller};
        UPDATE pgbench_branches SET bbalance = bbalance + {delta} WHERE bid = {branch};
        INSERT INTO pgbench_history VALUES ({teller}, {branch}, {account}, {delta}, now());
        INSERT INTO commits VALUES ({row});
        COMMIT"""


def steady_from(times: list[float], rate: float) -> float | None:
    """Returns the first of the sorted times from which each of STEADY_SECONDS has `rate` commits."""
    for start in times:
        edges = [bisect_left(times, start + second) for second in range(STEADY_SECONDS + 1)]
        if all(after - before >= rate for before, after in itertools.pairwise(edges)):
            return start
    return None


class Round:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.database: str = options.source or options.gateway
        self.numbers = itertools.count()
        # When each was sent and acknowledged, and its row.
        self.commits: list[tuple[float, float, str]] = []
        self.errors: list[str] = []
        self.noticed: float | None = None
        self.stop = threading.Event()
        self.threads: list[threading.Thread] = []

    def spawn(self, client: Callable[[], None]) -> None:
        self.threads.append(threading.Thread(target=client, daemon=True))
        self.threads[-1].start()

    def commit(self, execute: Execute, client: int) -> None:
        sent, row = time.monotonic(), f"{self.options.round},{client},{next(self.numbers)}"
        execute(transaction(self.options.scale, row))
        self.commits.append((sent, time.monotonic(), row))

    def load(self, client: int) -> None:
        """Unlike pgbench, it does not make up for missed transactions, which would inflate the rate after an outage."""
        interval = CLIENTS / self.options.rate
        while not self.stop.wait(RETRY_PAUSE):
            try:
                with session(self.database) as execute:
                    due = time.monotonic() + interval * client / CLIENTS
                    while not self.stop.wait(due - time.monotonic()):
                        self.commit(execute, client)
                        due = max(due + interval, time.monotonic())
            except SessionError as error:
                self.errors.append(str(error))

    def log_in(self) -> None:
        """Only one login waits, because a backlog of them would delay the first commit."""
        while not self.stop.wait(RETRY_PAUSE):
            try:
                with session(self.options.gateway) as execute:
                    self.commit(execute, CLIENTS)
                return
            except SessionError as error:
                self.errors.append(str(error))

    def stay_connected(self) -> None:
        with suppress(SessionError), session(self.options.quiet_gateway) as execute:
            while not self.stop.wait(0.1):
                execute("SELECT 1")
        self.noticed = time.monotonic()

    def commits_since(self, start: float) -> list[float]:
        return sorted(acknowledged - start for sent, acknowledged, _ in self.commits if sent > start)

    def longest_pause(self, start: float) -> float:
        """Returns when it began. The last one may still last."""
        times = [0, *self.commits_since(start), time.monotonic() - start]
        return start + max(itertools.pairwise(times), key=lambda pair: pair[1] - pair[0])[0]

    def warm_up(self) -> float:
        self.spawn(self.stay_connected)
        for client in range(CLIENTS):
            self.spawn(partial(self.load, client))
        # The random part varies the fault's phase against the heartbeats.
        time.sleep(self.options.warm_up + random.random())
        half: float = self.options.warm_up / 2
        rate = len(self.commits_since(time.monotonic() - half)) / half
        if self.errors or self.noticed or not rate:
            sys.exit(f"FAILED: a session ended or nothing was committed before the fault: {set(self.errors)}")
        return rate

    def measure(self) -> dict[str, object]:
        rate = self.warm_up()
        began, self.database = time.monotonic(), self.options.gateway
        subprocess.run(self.options.inject, shell=True, check=True)
        fault, date = time.monotonic(), datetime.now(timezone.utc)
        if self.options.planned:
            fault = self.longest_pause(began)
        else:
            self.spawn(self.log_in)
        while True:
            times = self.commits_since(fault)
            steady = steady_from(times, 0.9 * rate)
            if self.options.planned and (self.errors or self.noticed):
                sys.exit(f"FAILED: a move ended a session: {set(self.errors)}")
            if steady and (self.noticed or self.options.planned):
                break
            if time.monotonic() - fault > TIMEOUT:
                sys.exit(f"FAILED: no recovery in {TIMEOUT} s: {len(times)} commits, {steady=}, errors {set(self.errors)}")
            time.sleep(0.25)
        noticed = self.noticed
        self.stop.set()
        for thread in self.threads:
            thread.join(TIMEOUT)
            if thread.is_alive():
                sys.exit("FAILED: a session still hangs after the failover")
        with open(self.options.ledger, "a") as ledger:
            ledger.writelines(f"{row}\n" for _, _, row in self.commits)
        return {
            "round": self.options.round,
            "time": date.isoformat(),
            "rate": round(rate),
            "commit": round(times[0], 2),
            "rate_90": round(steady, 2),
            **({"notice": round(noticed - fault, 2)} if noticed else {}),
            "each_second": [bisect_left(times, end + 1) - bisect_left(times, end) for end in range(int(times[-1]))],
            "errors": {error: self.errors.count(error) for error in self.errors},
        }


def report() -> None:
    rounds = [json.loads(line) for line in sys.stdin]
    columns = FACTS | FIGURES
    rows = [{name: name for name in columns}, *rounds]
    for kind, standby in dict.fromkeys((row["kind"], row["standby"]) for row in rounds):
        group = [row for row in rounds if (row["kind"], row["standby"]) == (kind, standby)]
        summaries: dict[str, Callable[[list[float]], float]] = {"median": statistics.median, "lowest": min, "highest": max}
        for title, summary in summaries.items():
            figures = {name: round(summary([row[name] for row in group]), 2) for name in FIGURES if name in group[0]}
            rows.append({"round": title, "kind": kind, "standby": standby, **figures})
    for row in rows:
        print("".join(f"{row.get(name, '')!s:>9}" for name in columns))
    print("", *(f"{name}: {meaning}" for name, meaning in columns.items() if meaning), sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("report", help="print a table of the rounds on standard input")
    measure = commands.add_parser("measure", help="run one round, and print its figures as JSON")
    for name in "round", "scale", "rate", "warm-up":
        measure.add_argument(f"--{name}", type=int, required=True)
    for name in "inject", "ledger", "gateway", "quiet-gateway":
        measure.add_argument(f"--{name}", required=True)
    measure.add_argument("--planned", action="store_true", help="the command is a move, which must end no session")
    measure.add_argument("--source", help="the server that has the load until the command stops it")
    options = parser.parse_args()
    if options.command == "report":
        report()
    else:
        print(json.dumps(Round(options).measure()))


if __name__ == "__main__":
    main()
