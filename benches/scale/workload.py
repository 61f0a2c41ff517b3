"""A table of random rows, and a record outside the database of what it must contain."""

import hashlib
import random
import struct
import subprocess
import threading
import time
from array import array
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager, suppress
from typing import IO

from cluster import Cluster, Failure

# Four rows fill a page, and none is long enough for TOAST.
PAYLOAD_BYTES, ROW_BYTES = 1980, 2048
LOAD_BATCHES = 50
CLIENTS = 32
DIGEST_SQL = "('x' || left(md5(uuid_send(id) || payload), 16))::bit(64)::bigint"
COPY_HEADER, COPY_TRAILER = b"PGCOPY\n\xff\r\n\0" + bytes(8), b"\xff\xff"
COPY_ROW = struct.Struct(f"!hi16si{PAYLOAD_BYTES}s")


def key_of(row: int) -> bytes:
    return hashlib.md5(b"%d" % row).digest()


def expect(subject: str, found: str, expected: str) -> None:
    if found != expected:
        raise Failure(f"{subject}: expected {expected!r}, found {found!r}")


class Table:
    def __init__(self, cluster: Cluster, size: int) -> None:
        self.cluster, self.rows = cluster, size // ROW_BYTES
        self.digests = array("q", [0]) * self.rows
        self.random = random.Random(1)
        self.updated = 0

    def new_version(self, row: int, source: random.Random) -> tuple[bytes, bytes]:
        key, payload = key_of(row), source.randbytes(PAYLOAD_BYTES)
        self.digests[row] = int.from_bytes(hashlib.md5(key + payload).digest()[:8], "big", signed=True)
        return key, payload

    @contextmanager
    def session(self, *arguments: str) -> Iterator[tuple[IO[bytes], IO[bytes]]]:
        command = [*self.cluster.psql(), *arguments]
        psql = subprocess.Popen(command, bufsize=1 << 16, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=self.cluster.environment)
        assert psql.stdin and psql.stdout
        try:
            with suppress(BrokenPipeError):
                yield psql.stdin, psql.stdout
            psql.communicate()
        finally:
            psql.kill()
        if psql.returncode:
            raise Failure(f"psql exited with status {psql.returncode}")

    def load(self) -> None:
        # Autovacuum's work depends on timing, so it would not be proportional to the size.
        self.cluster.sql("CREATE TABLE items (id uuid PRIMARY KEY, payload bytea) WITH (autovacuum_enabled = off)")
        for batch in range(LOAD_BATCHES):
            with self.session("-c", "COPY items FROM STDIN (FORMAT binary)", "-c", "VACUUM (TRUNCATE off) items") as (send, _):
                send.write(COPY_HEADER)
                for row in range(self.rows * batch // LOAD_BATCHES, self.rows * (batch + 1) // LOAD_BATCHES):
                    key, payload = self.new_version(row, self.random)
                    send.write(COPY_ROW.pack(2, len(key), key, len(payload), payload))
                send.write(COPY_TRAILER)
            if batch % 5 == 4:
                print(f"{time.strftime('%T')} loaded {(batch + 1) / LOAD_BATCHES:.0%}", flush=True)

    def update(self, seconds: float, rate: float) -> None:
        """Replaces one random row in each transaction, on a fixed schedule. Late clients get a tenth more time."""
        began, stopped = time.monotonic(), threading.Event()

        def client(number: int, source: random.Random) -> int:
            done = 0
            with self.session() as (send, receive):
                for turn in range(number, round(seconds * rate), CLIENTS):
                    if stopped.wait(began + turn / rate - time.monotonic()) or time.monotonic() > began + 1.1 * seconds:
                        break
                    # Clients have separate rows, so the order of their commits does not matter.
                    key, payload = self.new_version(source.randrange(number, self.rows, CLIENTS), source)
                    send.write(f"UPDATE items SET payload = '\\x{payload.hex()}' WHERE id = '{key.hex()}';\n\\echo :ROW_COUNT\n".encode())
                    send.flush()
                    expect(f"updated rows with the key {key.hex()}", receive.readline().decode().strip(), "1")
                    done += 1
            return done

        pool = ThreadPoolExecutor(CLIENTS)
        try:
            clients = [pool.submit(client, number, random.Random(self.random.random())) for number in range(CLIENTS)]
            self.updated += sum(future.result() for future in as_completed(clients))
        finally:
            # After a failure, a client may be blocked until the cluster stops.
            stopped.set()
            pool.shutdown(wait=False)

    def checksum(self) -> str:
        return f"{self.rows}|{sum(self.digests)}"

    def verify_all(self, checksum: str) -> None:
        expect("count and checksum", self.cluster.sql(f"SELECT count(*), sum({DIGEST_SQL}) FROM items"), checksum)

    def verify_sample(self) -> None:
        for row in self.random.sample(range(self.rows), 20):
            found = self.cluster.sql(f"SELECT {DIGEST_SQL} FROM items WHERE id = '{key_of(row).hex()}'")
            expect(f"checksum of row {row}", found, str(self.digests[row]))

    def amcheck(self, heapallindexed: bool) -> None:
        command = (self.cluster.pg_bin / "pg_amcheck", "--install-missing", self.cluster.connection)
        # amcheck follows the index in key order, which would cost a round trip to the store for each page.
        self.cluster.sql("CREATE EXTENSION pg_prewarm; SELECT pg_prewarm('items_pkey', 'read')")
        self.cluster.run(*command, "--index=items_pkey", *(["--heapallindexed"] if heapallindexed else []))
        self.cluster.run(*command, "--exclude-index=items_pkey")

    def wal_position(self) -> int:
        return int(self.cluster.sql("SELECT pg_current_wal_lsn() - '0/0'"))

    def pages(self) -> dict[str, float]:
        sizes = self.cluster.sql("SELECT pg_relation_size('items') / 8192, pg_relation_size('items_pkey') / 8192")
        return dict(zip(("table", "index"), map(int, sizes.split("|"))))
