"""For each line of input, runs a prepared statement and prints its value. After an error it connects again."""

import sys

import psycopg

QUERY = "select concat_ws(' ', %s::int + 1, current_setting('work_mem'), pg_backend_pid())"

connection = None
for line in sys.stdin:
    if connection is None:
        connection = psycopg.connect(sys.argv[1], autocommit=True)
        connection.execute("set work_mem = '7MB'")
    try:
        print(connection.execute(QUERY, [int(line)], prepare=True).fetchone()[0], flush=True)
    except psycopg.OperationalError as error:
        print("error", str(error).splitlines()[0], flush=True)
        connection = None
