"""client.py POOL URL: commits through a pool of docs/connecting.md. It prints a line for each commit, and ends at its first error."""

import sys
import time
from typing import Any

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


transaction, statement = {"psycopg": with_psycopg, "sqlalchemy": with_sqlalchemy}[sys.argv[1]](sys.argv[2])
while True:
    with transaction() as connection:
        connection.execute(statement)
    print("ack", flush=True)
    time.sleep(0.05)
