"""Gives a portable connection string to migration tools and drivers. Each tool leaves its own table or schema."""

import asyncio
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

import asyncpg
import dj_database_url
import django
from alembic import command
from alembic.config import Config
from django.conf import settings
from django.core.management import call_command

URL, DRIVERS = sys.argv[1], Path(__file__).resolve().parent


def run(*words: str | Path, text: str = "") -> str:
    return subprocess.run(words, input=text, text=True, stdout=subprocess.PIPE, check=True).stdout


def use_alembic() -> None:
    command.init(Config("alembic.ini"), "revisions")
    config = Config("alembic.ini")
    # As most env.py files do. It refuses a %.
    config.set_main_option("sqlalchemy.url", URL.replace("postgresql:", "postgresql+psycopg2:"))
    command.revision(config, "first")
    command.upgrade(config, "head")


def use_sqitch() -> None:
    os.environ.update(SQITCH_FULLNAME="ci", SQITCH_EMAIL="ci@example.com")
    run("sqitch", "init", "shop", "--engine", "pg")
    run("sqitch", "add", "first", "-n", "first")
    # It connects both with Perl's driver and with psql.
    Path("deploy/first.sql").write_text("create table by_sqitch ();")
    run("sqitch", "deploy", f"db:{URL}")


def use_dbmate() -> None:
    Path("1_first.sql").write_text("-- migrate:up\ncreate table by_dbmate ();\n-- migrate:down\n")
    dbmate = Path(sys.prefix, "node_modules/.bin/dbmate")
    # Its default requires TLS. `up` would look for the database on the default endpoint.
    run(dbmate, "--url", f"{URL}?sslmode=disable", "--migrations-dir", ".", "migrate")
    run(dbmate, "--url", f"{URL}?sslmode=disable", "dump")


def use_django() -> None:
    settings.configure(DATABASES={"default": dj_database_url.parse(URL)}, INSTALLED_APPS=["django.contrib.contenttypes"])
    django.setup()
    call_command("migrate")


async def use_asyncpg() -> None:
    connection = await asyncpg.connect(URL)
    await connection.execute("create table by_asyncpg ()")
    await connection.close()


def use_jdbc() -> None:
    # A JDBC URL has no user before the host.
    url = urlsplit(URL)
    jdbc = f"jdbc:postgresql://{url.hostname}:{url.port}{url.path}?user={url.username}&password={url.password}"
    row = run("java", "-cp", "/usr/share/java/postgresql.jar", DRIVERS / "Session.java", jdbc, text="1")
    assert row.startswith("2 7MB"), row


for name in ("PGHOST", "PGPORT", "PGUSER", "PGDATABASE"):
    os.environ.pop(name, None)
with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    use_alembic()
    use_sqitch()
    use_dbmate()
    use_django()
    asyncio.run(use_asyncpg())
    use_jdbc()
