"""Additions to tests/lake/write.py, in whose process this runs, for the tables of edges.rs."""

import json
import random
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pyarrow as pa
import pyarrow.parquet as pq
from __main__ import Iceberg
from deltalake import DeltaTable
from pyiceberg import manifest


def delta(location: str, kind: object, file: bytes, partition: str | None = None, mode: str = "none") -> None:
    """A Delta table of one file, with the columns id and v."""
    fields = [{"name": name, "type": ty, "nullable": True, "metadata": {}} for name, ty in [("id", "long"), ("v", kind)]]
    for number, field in enumerate(fields if mode != "none" else [], 1):
        field["metadata"] = {"delta.columnMapping.id": number, "delta.columnMapping.physicalName": field["name"]}
    values, features = {"v": partition} if partition else {}, ["columnMapping", "variantType", "timestampNtz"]
    protocol = {"minReaderVersion": 3, "minWriterVersion": 7, "readerFeatures": features, "writerFeatures": features}
    table = {"id": "1", "format": {"provider": "parquet", "options": {}}, "partitionColumns": list(values)}
    table["schemaString"] = json.dumps({"type": "struct", "fields": fields})
    table["configuration"] = {"delta.columnMapping.mode": mode}
    add = {"path": "data", "size": len(file), "partitionValues": values, "modificationTime": 0, "dataChange": True}
    Path(location, "_delta_log").mkdir(parents=True)
    Path(location, "data").write_bytes(file)
    actions = [{"protocol": protocol}, {"metaData": table}, {"add": add}]
    Path(location, f"_delta_log/{0:020}.json").write_text("\n".join(map(json.dumps, actions)))


def parquet(value: object = 7, kind: pa.DataType | None = None, int96: bool = False, **spark: str) -> bytes:
    """One row, with the properties that Spark would record."""
    rows, out = pa.table({"id": [1], "v": pa.array([value], kind)}), pa.BufferOutputStream()
    with pq.ParquetWriter(out, rows.schema, use_deprecated_int96_timestamps=int96, store_schema=False) as writer:
        writer.write_table(rows)
        writer.add_key_value_metadata({f"org.apache.spark.{key}": text for key, text in spark.items()})
    return out.getvalue().to_pybytes()


def zigzag(number: int) -> bytes:
    """A non-negative number in Thrift and Avro."""
    groups = [number << 1 >> shift & 127 for shift in range(0, number.bit_length() + 1, 7)]
    return bytes([group | 128 for group in groups[:-1]] + groups[-1:])


def footer(schema: bytes) -> bytes:
    """A Parquet file whose footer ends after this list of schema elements."""
    content = b"\x15\x02\x19\xfc" + schema + b"\0"
    return b"PAR1" + content + struct.pack("<I", len(content)) + b"PAR1"


def nested(levels: int) -> bytes:
    return footer(zigzag(levels // 2) + b"\x35\x02\x18\x01a\x15\x02\0" * (levels - 1) + b"\x15\x02\x25\x02\x18\x01a\0")


def first_page(size: int, values: int) -> bytes:
    """A Parquet file whose dictionary page has these counts."""
    start = b"PAR1\x15\x04\x15" + zigzag(size) + b"\x15\x10\x4c\x15" + zigzag(values) + b"\x15\0\0\0"
    return start + parquet()[len(start) :]


def long_list() -> bytes:
    """The footer says that the only row has 2^27 - 1 elements."""
    file = parquet([0] * (2**20 + 5))
    start = file.rindex(b"\x16" + zigzag(2**20 + 5)) + 1
    return file[:start] + zigzag(2**27 - 1) + file[start + 4 :]


def skewed_list() -> bytes:
    """One list of 60 million nulls among small rows."""
    count, out = 60_000_000, pa.BufferOutputStream()
    lists = pa.ListArray.from_arrays([0] + [count] * 100, pa.nulls(count, pa.bool_()))
    pq.write_table(pa.table({"id": range(100), "v": lists}), out)
    return out.getvalue().to_pybytes()


def shared_prefixes() -> bytes:
    """One page of 1 MiB with 1,100 MiB of strings."""
    rows, out = pa.table({"id": range(1100), "v": pa.chunked_array([pa.array(["x" * 2**20])] * 1100)}), pa.BufferOutputStream()
    encoding = {"v": "DELTA_BYTE_ARRAY"}
    pq.write_table(rows, out, use_dictionary=False, column_encoding=encoding, data_page_size=2**24, write_statistics=False)
    return out.getvalue().to_pybytes()


def copies(count: int = 1_000_000) -> pa.Array:
    """One list that repeats a dictionary's string of 64 KiB."""
    return pa.ListArray.from_arrays([0, count], pa.DictionaryArray.from_arrays(pa.repeat(0, count), ["x" * 2**16]))


def file_of(columns: dict[str, object], **layout: object) -> bytes:
    out = pa.BufferOutputStream()
    pq.write_table(pa.table(columns), out, store_schema=False, write_statistics=False, **layout)
    return out.getvalue().to_pybytes()


def array(element: object) -> dict[str, object]:
    return {"type": "array", "elementType": element, "containsNull": True}


def checkpoint(location: str, features: pa.Array, rows: int = 1, **layout: object) -> None:
    """A Delta table whose checkpoint has this list in each row."""
    delta(location, "long", parquet())
    version = pa.array([3], pa.int32())
    protocol = pa.StructArray.from_arrays([version, version, features], ["minReaderVersion", "minWriterVersion", "readerFeatures"])
    file = file_of({"protocol": pa.chunked_array([protocol] * rows)}, **layout)
    Path(location, f"_delta_log/{0:020}.checkpoint.parquet").write_bytes(file)


def java(file: bytes) -> bytes:
    return file.replace(b"parquet-cpp-arrow", b"parquet-mr       ")


def texts(encoding: str, codec: str = "none", version: str = "1.0", first: str | None = None) -> bytes:
    """300 rows. The file starts with the only page of v."""
    rows = pa.table({"v": [first, *(f"text {n}" for n in range(1, 300))], "id": range(300)})
    out, layout = pa.BufferOutputStream(), {"use_dictionary": False, "column_encoding": {"v": encoding}}
    pq.write_table(rows, out, compression=codec, data_page_version=version, **layout)
    return out.getvalue().to_pybytes()


def understated(codec: str) -> bytes:
    """The header of a page of 600 kB says that it decompresses to 10 kB."""
    file = texts("PLAIN", codec, first=random.Random(1).randbytes(300_000).hex())
    return file[:7] + zigzag(10_000) + file[10:]


def miscounted(encoding: str) -> bytes:
    """The last run of lengths counts 2^41 in place of 299."""
    file, count = texts(encoding), zigzag(2**40)
    start = file.rindex(b"\x80\x01\x04\xab\x02") + 3
    return file[:start] + count + file[start + len(count) :]


def corrupt_checkpoint(location: str) -> None:
    DeltaTable(location).create_checkpoint()
    path = Path(location, f"_delta_log/{0:020}.checkpoint.parquet")
    columns = pq.read_metadata(path).row_group(0).to_dict()["columns"]
    column = next(column for column in columns if column["path_in_schema"] == "add.path")
    with path.open("r+b") as file:
        file.seek(column["dictionary_page_offset"] or column["data_page_offset"])
        file.write(first_page(2**31 - 1, 1)[4:24])


def replace_id(uri: str, key: int) -> None:
    """Overwrites a data file of one row."""
    rows = pq.read_table(local(uri))
    pq.write_table(rows.set_column(0, rows.field(0), [[key]]), local(uri), write_statistics=False)


def local(uri: str) -> Path:
    return Path(uri.removeprefix("file://"))


def edit(lake: Iceberg, old: str, new: str) -> None:
    path = local(lake.table.metadata_location)
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def manifest_list(lake: Iceberg, kind: object, block: bytes, codec: bytes = b"null") -> None:
    """Replaces the manifest list with an Avro file of one record, which has one field."""
    schema = json.dumps({"type": "record", "name": "r", "fields": [{"name": "f", "type": kind}]}).encode()
    header = b"".join(zigzag(len(text)) + text for text in [b"avro.schema", schema, b"avro.codec", codec])
    content = b"Obj\1\4" + header + bytes(17) + b"\2" + zigzag(len(block)) + block + bytes(16)
    local(lake.table.current_snapshot().manifest_list).write_bytes(content)


@contextmanager
def bare_manifests() -> Iterator[None]:
    with patch.object(manifest.ManifestWriterV2, "_meta", {}):
        yield


def rewrite(lake: Iceberg, rows: int) -> None:
    """Changes the length of a data file behind its manifest's back."""
    path = local(lake.first_file())
    pq.write_table(pq.read_table(path)[:rows], path, write_statistics=False)
