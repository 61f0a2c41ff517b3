"""Counts the negative values in each column of an Iceberg table with a filter in Polars: negatives.py DIRECTORY"""

import os
import sys

import polars as pl


def main() -> None:
    # With statistics, Polars 1.44 skips matching files of negative decimals, whichever program wrote them.
    scan = pl.scan_iceberg(sys.argv[1], use_metadata_statistics=False)
    print([scan.filter(pl.col(name) < 0).collect().height for name in scan.collect_schema()], flush=True)


if __name__ == "__main__":
    main()
    # The libraries' threads can abort the interpreter while it shuts down.
    os._exit(0)
