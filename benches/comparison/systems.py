"""Starts tiers and their baselines, and finds their processes."""

import os
import pwd
import signal
import socket
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from .commands import ENVIRONMENT, run

WAIT_SECONDS = 120
BASELINES = {
    "stock": "three WAL receivers, any two of which acknowledge a commit",
    "standbys": "two hot standbys, either of which acknowledges a commit",
    "limit": "one server that neither flushes nor replicates",
}
PRIMARY_HOST = ("Postgres", "sidecar")
TIER_ROLES = {"compute": "sidecar", "safekeeper": "safekeepers", "pageserver": "pageservers"}


@dataclass
class Tier:
    """The commands of one `lakebed up`."""

    program: Path
    directory: Path

    def command(self, *arguments: object) -> None:
        run(self.program, *arguments, "--dir", self.directory)

    @contextmanager
    def compute(self, branch: str) -> Iterator[int]:
        port = free_port()
        self.command("compute", "start", branch, "--port", port)
        yield port
        self.command("compute", "stop", branch)


@dataclass
class Process:
    pid: int
    role: str
    # Names the host on which it would run.
    host: str


def family(pid: int, role: str, host: str) -> Iterator[Process]:
    with suppress(FileNotFoundError, ProcessLookupError):
        if role == "control":
            role = TIER_ROLES.get([*Path(f"/proc/{pid}/cmdline").read_text().split("\0"), ""][1], role)
            host = host if role == "control" else str(pid)
        yield Process(pid, role, host)
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                for child in (thread / "children").read_text().split():
                    yield from family(int(child), "Postgres" if role == "sidecar" else role, host)


@dataclass
class System:
    name: str
    port: int
    tier: Tier | None = None
    # The role of each process that was started for it.
    roots: dict[int, str] = field(default_factory=dict)
    # The ports at which other hosts receive the primary's WAL and requests.
    remote_ports: list[int] = field(default_factory=list)
    # Restarts the primary, with its files out of the kernel's cache.
    restart: Callable[[], None] | None = None

    def processes(self) -> list[Process]:
        return [process for pid, role in self.roots.items() for process in family(pid, role, str(pid))]

    def pin(self, primary: set[int], others: set[int]) -> None:
        for process in self.processes():
            for thread in Path(f"/proc/{process.pid}").glob("task/*"):
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), primary if process.role in PRIMARY_HOST else others)


@dataclass
class Servers:
    """Starts the systems, each of which stops with the stack."""

    stack: ExitStack
    home: Path
    pg_bin: Path
    settings: list[str]

    def serve(self, name: str, ready: str, *command: object) -> int:
        log = self.home / f"{name}.log"
        with log.open("w") as output:
            process = subprocess.Popen(list(map(str, command)), stdout=output, stderr=output, env=ENVIRONMENT, cwd="/")
        self.stack.callback(process.kill)
        self.stack.callback(process.wait, WAIT_SECONDS)
        self.stack.callback(process.send_signal, signal.SIGINT)
        deadline = time.monotonic() + WAIT_SECONDS
        while ready not in log.read_text():
            if process.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"error: {name} did not start:\n{log.read_text()}")
            time.sleep(0.1)
        return process.pid

    def lakebed(self, name: str, lakebed: Path, options: list[str], directory: Path | None = None) -> System:
        port = free_port()
        tier = Tier(lakebed, directory or self.home / str(port))
        command = [lakebed, "up", f"--dir={tier.directory}", f"--pg-bin={self.pg_bin}", f"--pg-port={port}", *options]
        pid = self.serve(lakebed.name, "connection:", *command, *(f"--set={setting}" for setting in self.settings))
        addresses = (
            tomllib.loads(file.read_text())[role]["listen"]
            for role in ("safekeeper", "pageserver")
            for file in tier.directory.glob(f"config/{role}-*.toml")
        )
        return System(name, port, tier, {pid: "control"}, [int(address.rpartition(":")[2]) for address in addresses])

    def baseline(self, name: str) -> System:
        system = System(name, free_port())
        settings = {
            "stock": ["synchronous_standby_names=ANY 2 (*)"],
            "standbys": ["synchronous_standby_names=ANY 1 (*)"],
            "limit": ["fsync=off", "full_page_writes=off"],
        }[name]
        run(*self.as_postgres("initdb", name), "-N", "-U", "postgres", "-E", "UTF8", "--locale=C.UTF-8")
        system.roots[self.postgres(name, "ready to accept", system.port, settings)] = "Postgres"
        for copy in ("wal1", "wal2", "wal3") if name == "stock" else ():
            command = [*self.as_postgres("pg_receivewal", copy), "-nv", "--synchronous", "-p", system.port]
            system.roots[self.serve(copy, "starting log streaming", *command)] = "receivers"
        for copy in ("standby1", "standby2") if name == "standbys" else ():
            run(*self.as_postgres("pg_basebackup", copy), "-NRC", "-S", copy, "-c", "fast", "-p", system.port)
            system.roots[self.postgres(copy, "started streaming", free_port(), [])] = "standbys"
        ports = run(self.pg_bin / "psql", "-XAt", "-p", system.port, text="select client_port from pg_stat_replication")
        system.remote_ports = list(map(int, ports.split()))

        def restart() -> None:
            run(*self.as_postgres("pg_ctl", name), "stop")
            evict(self.home / name)
            system.roots = {pid: role for pid, role in system.roots.items() if role != "Postgres"}
            system.roots[self.postgres(name, "ready to accept", system.port, settings)] = "Postgres"

        # WAL receivers would exit.
        system.restart = None if name == "stock" else restart
        return system

    def postgres(self, name: str, ready: str, port: int, settings: list[str]) -> int:
        options = (f"--{setting}" for setting in [*self.settings, *settings])
        return self.serve(name, ready, *self.as_postgres("postgres", name), "-p", port, "-k", "", *options)

    def as_postgres(self, command: str, name: str) -> list[object]:
        """A command of Postgres with its directory, which is created if necessary."""
        data, user = self.home / name, []
        data.mkdir(exist_ok=True)
        data.chmod(0o700)
        if os.getuid() == 0:
            owner = pwd.getpwnam("postgres")
            os.chown(data, owner.pw_uid, owner.pw_gid)
            user = ["setpriv", f"--reuid={owner.pw_uid}", f"--regid={owner.pw_gid}", "--init-groups"]
        return [*user, self.pg_bin / command, "-D", data]


def split_cores() -> tuple[set[int], set[int]]:
    """Half for the primary's host, and the rest for this process and all other hosts."""
    cores = sorted(os.sched_getaffinity(0))
    primary, others = set(cores[: len(cores) // 2]), set(cores[len(cores) // 2 :])
    os.sched_setaffinity(0, others)
    return primary, others


def evict(directory: Path) -> None:
    """Removes the files of a stopped server from the kernel's cache."""
    if not directory.is_dir():
        sys.exit(f"error: there are no files to read from the disk in {directory}")
    os.sync()
    for path in filter(Path.is_file, directory.rglob("*")):
        with suppress(FileNotFoundError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])
