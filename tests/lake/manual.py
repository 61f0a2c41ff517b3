"""Runs the readers' lines of docs/use/lake-export.md on a table, and prints the results as read.py does.

    manual.py default|polars2|clickhouse|spark DIRECTORY
    manual.py clickhouse DIRECTORY FILTER
"""

import importlib
import json
import os
import re
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import deltalake
import pyarrow as pa
from pyiceberg.table import StaticTable
from read import database, reading
from spark import started

HERE = Path(__file__).resolve().parent
READERS = {
    "default": ("DuckDB", "PyIceberg", "deltalake", "Polars"),
    "polars2": ("Polars",),
    "clickhouse": ("ClickHouse",),
    "spark": ("Spark",),
}
NO_STAMP = {"lakebed.timeline": "", "lakebed.lsn": "0/0"}


def main() -> None:
    group, path = sys.argv[1], str(Path(sys.argv[2]))
    if group in ("polars2", "clickhouse"):
        sys.path.insert(0, subprocess.check_output([HERE / "large-install", "readers"], text=True).strip())
    polars = importlib.import_module("polars")
    if group in ("default", "polars2") and polars.__version__[0] != ("1" if group == "default" else "2"):
        sys.exit(f"{group} got Polars {polars.__version__}")
    names = {
        "path": path,
        "pl": polars,
        "StaticTable": StaticTable,
        "DeltaTable": deltalake.DeltaTable,
        "QueryBuilder": deltalake.QueryBuilder,
    }
    manual = (HERE / "../../docs/use/lake-export.md").read_text()
    lines = re.findall(r"^\| (\w+)[^|]*\| (?:Iceberg|Delta) \| `(.+)` \|$", manual, re.MULTILINE)
    readings = []
    with started() if group == "spark" else nullcontext() as spark:
        for reader, line in lines:
            if reader not in READERS[group]:
                continue
            match reader:
                case "DuckDB":
                    rows = database().execute(line.replace("PATH", path)).to_arrow_table()
                case "ClickHouse":
                    # chdb reads local tables only below its working directory.
                    os.chdir(Path(path).parent)
                    query = " WHERE ".join([line.replace("PATH", path), *sys.argv[3:]])
                    rows = importlib.import_module("chdb").query(query, "ArrowTable")
                    # ClickHouse gives every timestamp a zone.
                    rows = rows.cast(StaticTable.from_metadata(path).schema().as_arrow())
                case "Spark":
                    rows = spark.collect(eval(line, names | {"spark": spark.session}))
                    # Delta's connector uses this Parquet reader, which refuses early dates of an unknown calendar.
                    for file in Path(path, "data").iterdir():
                        spark.collect(spark.session.read.parquet(str(file)))
                case _:
                    rows = pa.table(eval(line, names))
            readings.append(reading(line, 0, NO_STAMP, rows))
    print(json.dumps(readings), flush=True)


if __name__ == "__main__":
    main()
    # The libraries' threads can abort the interpreter while it shuts down.
    os._exit(0)
