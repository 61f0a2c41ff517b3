"""Uses the named endpoint with the manual's settings for SQLAlchemy and for Django's test runner."""

import asyncio
import os
import sys

import django
from django.apps import apps
from django.conf import settings
from django.test.runner import DiscoverRunner
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

ENDPOINT, HOST, PORT = sys.argv[1], os.environ["PGHOST"], os.environ["PGPORT"]


async def use_sqlalchemy() -> None:
    engine = create_async_engine(f"postgresql+asyncpg://app:secret@{HOST}:{PORT}/postgres@{ENDPOINT}")

    async def count(start: int) -> None:
        for number in range(start, start + 20):
            async with engine.begin() as connection:
                assert await connection.scalar(text(f"select {start} + :n"), {"n": number}) == start + number

    await asyncio.gather(*(count(start) for start in range(5)))
    await engine.dispose()


def use_django() -> None:
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": HOST,
        "PORT": PORT,
        "NAME": "postgres",
        "USER": "app",
        "PASSWORD": "secret",
        "OPTIONS": {"options": f"-c lakebed.endpoint={ENDPOINT}"},
    }
    settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"])
    django.setup()
    # A parallel run copies the migrated database.
    runner = DiscoverRunner(interactive=False, parallel=2)
    databases = runner.setup_databases()
    groups = apps.get_model("auth", "Group").objects
    groups.create(name="staff")
    # This uses a cursor that outlives its transaction.
    assert [group.name for group in groups.iterator()] == ["staff"]
    runner.teardown_databases(databases)


asyncio.run(use_sqlalchemy())
use_django()
