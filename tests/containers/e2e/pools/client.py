"""client.py POOL URL: commits through a pool of docs/connecting.md. It prints a line for each commit, and ends at its first error."""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import dj_database_url
from django import db
from django.conf import settings
from django.db.transaction import atomic
from psycopg import Connection
from psycopg_pool import ConnectionPool
from sqlalchemy import create_engine, text

INSERT = "INSERT INTO pooled DEFAULT VALUES"


def with_psycopg(url: str) -> tuple[Any, Any]:
    def check(connection: Connection) -> None:
        try:
            ConnectionPool.check_connection(connection)
        except Exception:
            pool.drain()
            raise

    pool = ConnectionPool(url, min_size=10, check=check, open=True)
    return pool.connection, INSERT


def with_sqlalchemy(url: str) -> tuple[Any, Any]:
    engine = create_engine(url, pool_pre_ping=True)
    return engine.begin, text(INSERT)


def with_django(url: str) -> tuple[Any, Any]:
    DATABASES = {"default": dj_database_url.parse(url) | {"CONN_MAX_AGE": 60, "CONN_HEALTH_CHECKS": True}}
    settings.configure(DATABASES=DATABASES)

    @contextmanager
    def request() -> Iterator[Any]:
        db.close_old_connections()
        with atomic(), db.connection.cursor() as cursor:
            yield cursor

    return request, INSERT


transaction, statement = {"psycopg": with_psycopg, "sqlalchemy": with_sqlalchemy, "django": with_django}[sys.argv[1]](sys.argv[2])
while True:
    with transaction() as connection:
        connection.execute(statement)
    print("ack", flush=True)
    time.sleep(0.05)
