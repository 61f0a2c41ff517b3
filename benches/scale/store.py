"""The part of S3 that Lakebed uses, on loopback, with a delay for each request and counters at `GET /`.

It shares the processors with the tier, so it hashes nothing, syncs nothing and never joins the parts of an upload.
Usage: store.py PORT DIRECTORY DELAY_MS
"""

import json
import os
import sys
import threading
import time
import uuid
import weakref
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timezone
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote
from xml.etree import ElementTree

KINDS = ("layers", "manifests", "wal")
PAGE_KEYS = 1000

Fields = Iterable[tuple[str, "str | Fields"]]


class Refusal(Exception):
    """An HTTP status and an S3 error code."""


class Part:
    """A request body on disk. The file lasts while an object, an upload or a running download refers to it."""

    def __init__(self, directory: Path, body: bytes) -> None:
        self.path, self.size = directory / uuid.uuid4().hex, len(body)
        self.path.write_bytes(body)
        weakref.finalize(self, os.unlink, self.path)


@dataclass
class Blob:
    parts: list[Part]
    metadata: dict[str, str]
    etag: str = field(default_factory=lambda: f'"{uuid.uuid4().hex}"')
    modified: datetime = field(default_factory=lambda: datetime.now(timezone.utc))

    @property
    def size(self) -> int:
        return sum(part.size for part in self.parts)


def kind(key: str) -> str:
    return next((name for name in key.split("/") if name in KINDS), "other")


def element(name: str, content: str | Fields) -> ElementTree.Element:
    node = ElementTree.Element(name)
    if isinstance(content, str):
        node.text = content
    else:
        node.extend([element(*child) for child in content])
    return node


class Bucket(ThreadingHTTPServer):
    request_queue_size = 512

    def __init__(self, port: int, directory: Path, delay: float) -> None:
        super().__init__(("127.0.0.1", port), Request)
        self.directory, self.delay = directory, delay
        self.lock = threading.Lock()
        self.blobs: dict[str, Blob] = {}
        self.uploads: dict[str, dict[str, Part]] = {}
        self.counters: defaultdict[str, Counter[str]] = defaultdict(Counter)

    def add(self, counter: str, key: str, amount: int = 1) -> None:
        with self.lock:
            self.counters[counter][kind(key)] += amount

    def report(self) -> bytes:
        sizes: Counter[str] = Counter()
        with self.lock:
            for key, blob in self.blobs.items():
                sizes[kind(key)] += blob.size
            return json.dumps({**self.counters, "bucket_bytes": sizes}).encode()

    def find(self, key: str) -> Blob:
        if blob := self.blobs.get(key):
            return blob
        raise Refusal(404, "NoSuchKey")

    def delete(self, key: str) -> None:
        with self.lock:
            blob = self.blobs.pop(key, None)
        del blob  # Removes the files, outside the lock.

    def listing(self, query: dict[str, str]) -> Fields:
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter")
        entries: dict[str, Blob | None] = {}
        with self.lock:
            for key, blob in self.blobs.items():
                if key.startswith(prefix) and key > query.get("start-after", ""):
                    name, separator, _ = key.removeprefix(prefix).partition(delimiter or "\0")
                    entries[prefix + name + separator] = None if separator else blob
        names = sorted(name for name in entries if name > query.get("continuation-token", ""))
        limit = min(int(query.get("max-keys", PAGE_KEYS)), PAGE_KEYS)
        for name in names[:limit]:
            if found := entries[name]:
                modified = found.modified.isoformat()
                yield "Contents", [("Key", name), ("Size", str(found.size)), ("LastModified", modified), ("ETag", found.etag)]
        yield from (("CommonPrefixes", [("Prefix", name)]) for name in names[:limit] if not entries[name])
        if len(names) > limit:
            yield "NextContinuationToken", names[limit - 1]


class Request(BaseHTTPRequestHandler):
    server: Bucket
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        # The benchmark kills clients.
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        if self.path == "/":
            self.respond(200, self.server.report())
            return
        path, _, query = self.path.partition("?")
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if len(body) != length:
            raise ConnectionAbortedError
        time.sleep(self.server.delay)
        try:
            self.dispatch(self.key_of(path), dict(parse_qsl(query, keep_blank_values=True)), body)
        except Refusal as refusal:
            self.respond_xml("Error", [("Code", refusal.args[1])], refusal.args[0])

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET

    @staticmethod
    def key_of(path: str) -> str:
        return unquote(path).lstrip("/").partition("/")[2]

    def dispatch(self, key: str, query: dict[str, str], body: bytes) -> None:
        bucket = self.server
        match self.command:
            case "GET" if not key:
                bucket.add("list_requests", query.get("prefix", ""))
                self.respond_xml("ListBucketResult", bucket.listing(query))
            case "GET" | "HEAD":
                bucket.add("get_requests", key)
                self.download(key)
            case "POST" if "delete" in query:
                keys = [node.text or "" for node in ElementTree.fromstring(body).findall("*/{*}Key")]
                bucket.add("delete_requests", keys[0])
                for name in keys:
                    bucket.delete(name)
                self.respond_xml("DeleteResult", [("Deleted", [("Key", name)]) for name in keys])
            case "DELETE":
                bucket.add("delete_requests", key)
                if "uploadId" in query:
                    bucket.uploads.pop(query["uploadId"], None)
                else:
                    bucket.delete(key)
                self.respond(204)
            case _:
                bucket.add("put_requests", key)
                bucket.add("uploaded_bytes", key, len(body))
                self.upload(key, query, body)

    def upload(self, key: str, query: dict[str, str], body: bytes) -> None:
        bucket = self.server
        if "x-amz-copy-source" in self.headers:
            raise Refusal(501, "NotImplemented")
        if "uploads" in query:
            upload = uuid.uuid4().hex
            bucket.uploads[upload] = {}
            self.respond_xml("InitiateMultipartUploadResult", [("UploadId", upload)])
        elif "uploadId" not in query:
            self.respond(200, ETag=self.create(key, [Part(bucket.directory, body)]))
        elif (parts := bucket.uploads.get(query["uploadId"])) is None:
            raise Refusal(404, "NoSuchUpload")
        elif self.command == "PUT":
            part = Part(bucket.directory, body)
            parts[part.path.name] = part
            self.respond(200, ETag=part.path.name)
        else:
            etag = self.create(key, [parts[node.text or ""] for node in ElementTree.fromstring(body).findall("*/{*}ETag")])
            bucket.uploads.pop(query["uploadId"], None)
            self.respond_xml("CompleteMultipartUploadResult", [("ETag", etag)])

    def create(self, key: str, parts: list[Part]) -> str:
        blob = Blob(parts, {name: self.headers[name] for name in self.headers if name.startswith("x-amz-meta-")})
        with self.server.lock:
            if "If-None-Match" in self.headers and key in self.server.blobs:
                raise Refusal(412, "PreconditionFailed")
            self.server.blobs[key] = blob
        return blob.etag

    def download(self, key: str) -> None:
        blob = self.server.find(key)
        headers = {"ETag": blob.etag, "Last-Modified": format_datetime(blob.modified, usegmt=True), **blob.metadata}
        span = range(blob.size)
        if wanted := self.headers["Range"]:
            low, _, high = wanted.partition("=")[2].partition("-")
            span = span[int(low) : int(high or blob.size) + 1] if low else span[-int(high) :]
            if not span:
                raise Refusal(416, "InvalidRange")
            headers["Content-Range"] = f"bytes {span[0]}-{span[-1]}/{blob.size}"
        self.begin(206 if wanted else 200, len(span), headers)
        if self.command == "HEAD":
            return
        offset = 0
        for part in blob.parts:
            if piece := range(max(span.start - offset, 0), min(span.stop - offset, part.size)):
                self.server.add("downloaded_bytes", key, len(piece))
                with part.path.open("rb", buffering=0) as file:
                    self.connection.sendfile(file, piece.start, len(piece))
            offset += part.size

    def begin(self, status: int, length: int, headers: dict[str, str]) -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(length))
        for header in headers.items():
            self.send_header(*header)
        self.end_headers()

    def respond(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.begin(status, len(body), headers)
        if self.command != "HEAD":
            self.wfile.write(body)

    def respond_xml(self, name: str, fields: Fields, status: int = 200) -> None:
        self.respond(status, ElementTree.tostring(element(name, fields)))


if __name__ == "__main__":
    Bucket(int(sys.argv[1]), Path(sys.argv[2]), float(sys.argv[3]) / 1000).serve_forever()
