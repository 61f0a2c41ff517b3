"""One process of each role and the S3 server, in a directory."""

import json
import os
import random
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

ROLES = ("controller", "safekeeper", "pageserver", "agent", "gateway")
# Replaced layers would otherwise fill the disk. Page history and archived WAL keep their default retention.
GARBAGE_SECONDS = 60
START_SECONDS = 300


class Failure(Exception):
    """The run cannot continue, or found wrong data."""


def free_ports() -> Iterator[int]:
    # Below the ephemeral range, so that no outgoing connection takes the port of a role that restarts.
    for port in random.sample(range(20000, 30000), 1000):
        with suppress(OSError):
            socket.create_server(("127.0.0.1", port)).close()
            yield port


def kind(role: str) -> str:
    """Further processes of a role have names such as `agent-2`."""
    return role.partition("-")[0]


class Cluster:
    def __init__(self, home: Path, program: Path, pg_bin: Path) -> None:
        self.home, self.program, self.pg_bin = home, program, pg_bin
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        ports = free_ports()
        self.port = dict(zip(ROLES, ports))
        self.http_port = dict(zip(("store", *ROLES), ports))
        # The caller's cloud credentials, proxies and connection settings must not apply.
        self.environment = {
            **{name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH", "LAKEBED_LOG") if name in os.environ},
            "AWS_ACCESS_KEY_ID": "unused",
            "AWS_SECRET_ACCESS_KEY": "unused",
            "AWS_ALLOW_HTTP": "true",
            "LAKEBED_CONFIG_DIR": os.devnull,
        }
        self.connection = f"host=127.0.0.1 port={self.port['gateway']} user=postgres dbname=postgres"

    def start(self, delay_ms: float, disk_budget: int, compute_cache: int, pageserver_options: list[str]) -> None:
        bucket = self.home / "store"
        bucket.mkdir()
        self.spawn("store", "/", sys.executable, Path(__file__).with_name("store.py"), self.http_port["store"], bucket, delay_ms)
        store = f"s3://bench?region=us-east-1&endpoint=http://127.0.0.1:{self.http_port['store']}"
        self.configure("controller", {"node_id": 1, "default_safekeepers": 1})
        self.configure("safekeeper", {"node_id": 1, "backup.store": store})
        pageserver = {"node_id": 2, "store": store, "disk_budget_bytes": disk_budget, "rewind_s": GARBAGE_SECONDS}
        self.configure("pageserver", pageserver, *pageserver_options)
        self.configure("agent", {"name": "bench", "pg_bin": str(self.pg_bin), "local_cache_bytes": compute_cache})
        self.configure("gateway", {"trust_loopback": True, "default_endpoint": "bench-main", "wake_timeout_ms": START_SECONDS * 1000})
        for role in ROLES:
            self.start_role(role)

    def add_agent(self, name: str) -> None:
        ports = free_ports()
        self.port[name], self.http_port[name] = next(ports), next(ports)
        self.configure(name, {"name": name, "pg_bin": str(self.pg_bin)})
        self.start_role(name)

    def restart(self, role: str) -> None:
        with self.processes.pop(role) as process:
            process.terminate()
        self.start_role(role)

    def configure(self, role: str, settings: dict[str, object], *more: str) -> None:
        settings = {"listen": f"127.0.0.1:{self.port[role]}", "admin_listen": f"127.0.0.1:{self.http_port[role]}", **settings}
        if role != "gateway":
            settings["data_dir"] = str(self.home / role)
        lines = [f"[{kind(role)}]", *(f"{key} = {json.dumps(value)}" for key, value in settings.items()), *more]
        if role != "controller":
            lines += ["[node]", f"controllers = ['127.0.0.1:{self.port['controller']}']"]
        (self.home / f"{role}.toml").write_text("\n".join(lines))

    def start_role(self, role: str) -> None:
        self.spawn(role, "/readyz", self.program, kind(role), "--config", self.home / f"{role}.toml")

    def spawn(self, role: str, ready_path: str, *command: object) -> None:
        with (self.home / f"{role}.log").open("ab") as log:
            process = subprocess.Popen(
                list(map(str, command)), stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                cwd=self.home, env=self.environment, start_new_session=True,
            )
        self.processes[role] = process
        deadline = time.monotonic() + START_SECONDS
        while process.poll() is None and time.monotonic() < deadline:
            with suppress(OSError, Failure):
                self.get(role, ready_path)
                return
            time.sleep(0.1)
        raise Failure(f"the {role} did not become ready; see {log.name}")

    def get(self, role: str, path: str) -> bytes:
        with closing(HTTPConnection("127.0.0.1", self.http_port[role], timeout=60)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            if response.status != 200:
                raise Failure(f"{path} of the {role} returned {response.status}")
            return response.read()

    def run(self, *command: str | Path) -> str:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, cwd=self.home, env=self.environment)
        if done.returncode:
            raise Failure(f"{' '.join(map(str, command))} failed: {done.stdout}{done.stderr}")
        return done.stdout.strip()

    def lakebed(self, *arguments: str | Path) -> str:
        return self.run(self.program, *arguments, "--connect", f"lakebed://127.0.0.1:{self.port['controller']}")

    def psql(self) -> list[str]:
        return [str(self.pg_bin / "psql"), "-XqAt", "-v", "ON_ERROR_STOP=1", "-d", self.connection]

    def sql(self, statement: str) -> str:
        return self.run(*self.psql(), "-c", statement)

    def lose_pageserver_disk(self) -> None:
        with self.processes.pop("pageserver") as process:
            process.kill()
        shutil.rmtree(self.home / "pageserver")
        self.start_role("pageserver")

    def stop(self) -> None:
        """Stops every process, and deletes the data. The logs remain."""
        while self.processes:
            role, process = self.processes.popitem()
            if kind(role) == "agent":
                # Its compute removes its shared memory only at a clean stop.
                process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(60)
            process.kill()
            process.wait()
        for role in ("store", "safekeeper", "pageserver"):
            shutil.rmtree(self.home / role, ignore_errors=True)
