"""The clients, the plan of faults, the samples and the report of tests/deployment/soak. soak_check.py has the rules."""

import itertools
import json
import os
import random
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from failover import Execute, SessionError, session
from soak_check import JUDGED_SECONDS, Event, Fault, Sample, check, check_resources, self_test, stalled

HOSTS = ["db1", "db2", "db3"]
ROLES = ["controller", "safekeeper", "pageserver", "agent", "gateway"]
# `crash` kills a postmaster. The other faults of a primary affect its sidecar.
KINDS = [
    *(f"{action}-{role}" for action in ("kill", "freeze", "restart") for role in [*ROLES, "primary"]),
    *(f"{action}-host" for action in ("freeze", "cut", "partition", "power")),
    *("crash-primary", "crash-reader", "kill-warmer", "cut-store"),
    *("drain-agent", "drain-pageserver", "handover-primary", "move-primary"),
]
# The suffix of each client's endpoint. One client stays at each gateway, so that it can reach a former primary.
WRITERS = {"write-1": "", "write-2": "", "write-pooled-1": "-pooler", "write-pooled-2": "-pooler"}
READERS = {**{f"read-{host}": "" for host in HOSTS}, "read-pooled": "-pooler", "replica": "-ro", "replica-pooled": "-ro-pooler"}
CLIENTS = [*WRITERS, *READERS, "branch"]
ACCOUNTS = 1000
TIMEOUT = 180

# Only the ledger grows. The payloads make enough incompressible WAL for segments and layers to turn over.
SCHEMA = f"""
    CREATE FUNCTION noise(token bigint) RETURNS bytea LANGUAGE sql
        AS $$ SELECT string_agg(sha256(int8send(token + i)), ''::bytea ORDER BY i) FROM generate_series(1, 180) i $$;
    CREATE TABLE ledger (writer text, n int, token bigint, PRIMARY KEY (writer, n));
    CREATE TABLE counters (writer text PRIMARY KEY, base int, n int, token bigint, payload bytea);
    INSERT INTO counters SELECT writer, i * {ACCOUNTS}, 0, 0, noise(0)
        FROM unnest(ARRAY{[*WRITERS, "branch"]}) WITH ORDINALITY AS writers (writer, i);"""
WRITE = """
    WITH c AS (UPDATE counters SET n = n + 1, token = {token}, payload = noise({token}) WHERE writer = '{writer}' RETURNING writer, base, n, token),
        a AS (UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = (SELECT base + n * 61 % {accounts} FROM c))
    INSERT INTO ledger SELECT writer, n, token FROM c
    RETURNING json_build_object('state', json_build_object(writer, ARRAY[n, token]), 'compute', extract(epoch FROM pg_postmaster_start_time()))"""
READ = f"""
    SELECT json_build_object('state', json_object_agg(writer, ARRAY[n, token]), 'compute', extract(epoch FROM pg_postmaster_start_time()),
        'in_recovery', pg_is_in_recovery(), 'lsn', CASE WHEN pg_is_in_recovery() THEN 0 ELSE pg_current_wal_lsn() - '0/0'::pg_lsn END,
        'intact', count(*) = {len(WRITERS) + 1} AND bool_and((payload = noise(token)
            AND n = (SELECT count(*) FROM ledger WHERE writer = c.writer)
            AND n = (SELECT sum(abalance) FROM pgbench_accounts WHERE aid >= base AND aid < base + {ACCOUNTS})) IS TRUE))
    FROM counters c"""
REPLAYED = "SELECT coalesce(pg_last_wal_replay_lsn() - '0/0'::pg_lsn, 0)"
LEDGER = """
    SELECT json_build_object('state', json_object_agg(writer, ARRAY(SELECT token FROM ledger WHERE writer = c.writer ORDER BY n)))
    FROM counters c WHERE {}"""


def now() -> float:
    """The clock of /proc/uptime."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Client:
    stop = threading.Event()
    lock = threading.Lock()

    def __init__(self, logs: Path, database: str, pause: float, name: str) -> None:
        self.logs, self.database, self.pause, self.name = logs, database, pause, name
        self.timeline, self.session = "main", 0

    @contextmanager
    def record(self, action: str) -> Iterator[Event]:
        event = Event(self.name, action, now(), timeline=self.timeline, session=self.session, date=time.strftime("%T", time.gmtime()))
        try:
            yield event
        except Exception as error:
            event.error = str(error) or repr(error)
            raise
        finally:
            event.end = now()
            with self.lock, (self.logs / "history.json").open("a") as history:
                history.write(json.dumps(vars(event)) + "\n")

    @contextmanager
    def connect(self, endpoint: str) -> Iterator[Execute]:
        host = next((host for host in HOSTS if self.name.endswith(host)), random.choice(HOSTS))
        self.session += 1
        with ExitStack() as stack:
            with self.record(f"connect to {host}"):
                execute = stack.enter_context(session(f"{self.database} host={host} dbname=postgres@acme-{endpoint}"))
            yield execute

    def write(self, execute: Execute) -> None:
        with self.record("write") as event:
            vars(event).update(json.loads(execute(WRITE.format(token=event.token, writer=self.name, accounts=ACCOUNTS))))

    def read(self, execute: Execute) -> None:
        with self.record("read") as event:
            replayed = {"lsn": int(execute(REPLAYED))} if event.wants_replica else {}
            vars(event).update(json.loads(execute(READ)) | replayed)

    def read_ledger(self, execute: Execute) -> None:
        with self.record("ledger") as event:
            vars(event).update(json.loads(execute(LEDGER.format("true" if self.timeline == "main" else "writer = 'branch'"))))

    def lakebed(self, *arguments: str, action: str = "") -> str:
        with self.record(action or " ".join(arguments)):
            result = subprocess.run(["timeout", str(TIMEOUT), "lakebed", *arguments], capture_output=True, text=True, check=False)
            if result.returncode:
                raise SessionError(f"status {result.returncode}: {result.stderr.strip()[-300:]}")
            return result.stdout

    def use_main(self) -> None:
        action, pause = (self.write, self.pause / 4) if self.name in WRITERS else (self.read, self.pause)
        while not self.stop.wait(1):
            with suppress(SessionError), self.connect("main" + (WRITERS | READERS)[self.name]) as execute:
                end = now() + random.uniform(5, 180)
                while now() < end and not self.stop.wait(pause):
                    action(execute)

    def use_branch(self, name: str) -> None:
        with self.connect(name) as execute:
            self.read(execute)
            for _ in range(8):
                self.write(execute)
                self.stop.wait(1 + self.pause)
                self.read(execute)
            self.read_ledger(execute)

    def fork(self, command: str, name: str) -> None:
        self.timeline = f"{name} after {command}"
        self.lakebed("branch", command, f"acme/{name}", action="fork")
        retry(partial(self.use_branch, name))

    def purge(self) -> None:
        """It lists the branches, because a command that failed may have taken effect."""
        for branch in json.loads(self.lakebed("branch", "list", "--tenant", "acme", "--output", "json")):
            if branch["name"] != "main" and branch["state"] == "active":
                self.lakebed("branch", "delete", f"acme/{branch['name']}", "--purge", "--yes")

    def cycle_branches(self) -> None:
        names = (f"b{number}" for number in itertools.count(1))
        while not self.stop.wait(2):
            name = next(names)
            with suppress(SessionError):
                self.fork("create", name)
                self.fork("reset", name)
                # The purge deletes this log.
                with (self.logs / "branches.log").open("a") as log:
                    log.write(f"--- {name}\n" + self.lakebed("logs", f"acme/{name}", "--tail", "500"))
            retry(self.purge)

    def conclude(self) -> None:
        with self.connect("main") as execute:
            self.read(execute)
            self.read_ledger(execute)


def retry(action: Callable[[], None]) -> None:
    """The errors are in the history, where the checker judges them."""
    deadline = now() + TIMEOUT
    while now() < deadline:
        with suppress(SessionError):
            return action()
        time.sleep(2)


def spawn(name: str, action: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(name=name, target=action, daemon=True)
    thread.start()
    return thread


def hanging(*threads: threading.Thread) -> list[str]:
    deadline = now() + 2 * TIMEOUT
    for thread in threads:
        thread.join(deadline - now())
    return [thread.name for thread in threads if thread.is_alive()]


def run_clients(logs: Path, database: str, stop: Path, pause: float) -> None:
    client = partial(Client, logs, database, pause)
    threads = [spawn(name, client(name).cycle_branches if name == "branch" else client(name).use_main) for name in CLIENTS]
    while not stop.exists():
        time.sleep(1)
    failed = [thread.name for thread in threads if not thread.is_alive()]
    Client.stop.set()
    failed += hanging(*threads)
    failed += hanging(spawn("the final branch", partial(client("branch").fork, "create", "final")))
    failed += hanging(spawn("the final read", partial(retry, client("final").conclude)))
    if failed:
        sys.exit(f"these clients hang or have crashed: {failed}")


def plan(seed: int) -> Iterator[str]:
    """Yields the arguments of `fault`. The services of one host are never ended, so that their leaks can show."""
    chance = random.Random(seed)
    spared = chance.choice(HOSTS)
    while True:
        for kind in chance.sample(KINDS, len(KINDS)):
            action, target = kind.split("-")
            ends_service = action == "power" or (action in ("kill", "restart") and target in ROLES)
            hosts = [host for host in chance.sample(HOSTS, len(HOSTS)) if host != spared or not ends_service]
            # A primary that hangs for 10 s is reported as a problem for ten minutes.
            lasts = action in ("freeze", "cut", "partition", "power") and target != "primary"
            sidecar = {"host": "primary", "agent": "primary"}.get(target, target)
            yield f"{kind} {chance.randint(20 if action == 'partition' else 8, 25) if lasts else 5} {sidecar} {' '.join(hosts)}"


def sample(work: Path) -> Iterator[Sample]:
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            command = (process / "cmdline").read_text(errors="replace")
            role = re.match(r"/usr/bin/lakebed\0(\w+)", command)
            host = re.search(r"/(db\d)/payload/", (process / "cgroup").read_text())
            memory = re.search(r"RssAnon:\s*(\d+)", (process / "status").read_text())
            if role and host and memory:
                name = "warmer" if "--standby" in command else "reader" if "--replica" in command else role[1]
                owner = f"{host[1]}:{process.name}"
                yield Sample(now(), "memory", name, owner, int(memory[1]) / 1024)
                yield Sample(now(), "descriptors", name, owner, len(os.listdir(process / "fd")))
    for name in ROLES:
        if directories := list(work.glob(f"db?/disk/{name}")):
            # It fails if a file is deleted meanwhile, but still prints the total.
            total = subprocess.run(["du", "-skc", *directories], capture_output=True, check=False).stdout.split()[-2]
            yield Sample(now(), "disk", name, "all", int(total) / 1024)


def rows(text: str) -> list[Any]:
    """Leaves out a last line that is still being written."""
    return [json.loads(line) for line in text.split("\n")[:-1]]


def report(logs: Path) -> None:
    events = [Event(**row) for row in rows((logs / "history.json").read_text())]
    faults = [Fault(*row) for row in rows((logs / "faults.json").read_text())]
    samples = [Sample(*row) for row in rows((logs / "samples.json").read_text())]
    counts = Counter("error" if event.error else event.action for event in events)
    print(f"{len(faults[1:])} faults,", ", ".join(f"{counts[action]} {action}s" for action in ("write", "read", "fork", "error")))
    print("Faults that did not occur:", ", ".join(sorted(set(KINDS) - {fault.kind for fault in faults})) or "none")
    table, growth = check_resources(samples, ROLES)
    print(*table, f"Memory and disk are in MiB. Series under {JUDGED_SECONDS // 60} minutes are not judged.", sep="\n")
    findings = (logs / "findings").read_text(errors="replace").splitlines() + growth
    violations = list(check(events, faults, CLIENTS))
    (logs / "violations").write_text("".join(f"{rule}: {evidence}\n" for rule, evidence in violations))
    first = dict(reversed(violations))
    findings += [f"{rule} ({count} times), first: {first[rule]}" for rule, count in Counter(rule for rule, _ in violations).items()]
    print("\n".join(f"FAILED: {finding}" for finding in findings) or "No findings.")
    sys.exit(1 if findings else 0)


def main() -> None:
    match sys.argv[1:]:
        case ["self-test"]:
            self_test()
        case ["schema"]:
            print(SCHEMA)
        case ["plan", seed, count]:
            sys.stdout.writelines(f"{line}\n" for line in itertools.islice(plan(int(seed)), int(count)))
        case ["clients", logs, database, stop, pause]:
            run_clients(Path(logs), database, Path(stop), float(pause))
        case ["progress", since]:
            if waiting := stalled([Event(**row) for row in rows(sys.stdin.read())], CLIENTS, float(since), now()):
                sys.exit(f"no progress of {waiting}")
        case ["sample", logs, work]:
            with Path(logs, "samples.json").open("a") as samples:
                samples.writelines(json.dumps(row) + "\n" for row in sample(Path(work)))
        case ["report", logs]:
            report(Path(logs))
        case _:
            sys.exit("usage: soak.py self-test | report LOGS; the other commands are for tests/deployment/soak")


if __name__ == "__main__":
    main()
