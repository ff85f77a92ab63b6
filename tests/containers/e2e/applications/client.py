"""client.py DRIVER LABEL STRING…: writes and reads through a Python driver. tests/containers/e2e/applications.rs describes the output.

The driver `django` runs the migrations of Django's own applications instead.
"""

import asyncio
import os
import ssl
import sys
import threading
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

# Runs a statement with one parameter, which is written as `?`, and returns the first column of its only row.
Run = Callable[[str, str], Any]


def of_connection(connection: Any) -> Run:
    connection.autocommit = True

    def run(statement: str, value: str) -> Any:
        cursor = connection.cursor()
        cursor.execute(statement.replace("?", "%s"), (value,))
        return cursor.fetchone()[0]

    return run


def with_psycopg(string: str, _attempt: int) -> Run:
    import psycopg

    return of_connection(psycopg.connect(string))


def with_pg8000(string: str, _attempt: int) -> Run:
    import pg8000

    return of_connection(eval(string, {"pg8000": pg8000, "ssl": ssl, "password": os.environ["PGPASSWORD"]}))


def with_sqlalchemy(string: str, _attempt: int) -> Run:
    from sqlalchemy import create_engine, text

    engine = create_engine(string)

    def run(statement: str, value: str) -> Any:
        with engine.begin() as connection:
            return connection.execute(text(statement.replace("?", ":value")), {"value": value}).scalar_one()

    return run


def with_asyncpg(string: str, attempt: int) -> Run:
    import asyncpg

    hosts, ports = zip(*(it.split(":") for it in urlsplit(string).netloc.split("@")[1].split(",")))
    first = attempt % len(hosts)
    wait = asyncio.new_event_loop().run_until_complete
    connecting = asyncpg.connect(string, host=hosts[first:] + hosts[:first], port=int(ports[0]), timeout=5, command_timeout=10)
    connection = wait(connecting)
    return lambda statement, value: wait(connection.fetchval(statement.replace("?", "$1"), value))


def say(line: str) -> None:
    os.write(1, (line.replace("\n", " ") + "\n").encode())


def work(connect: Callable[[str, int], Run], label: str, strings: list[str], worker: int) -> None:
    number = 0
    for attempt in range(sys.maxsize):
        try:
            run = connect(strings[attempt % len(strings)], attempt)
            while True:
                number += 1
                table = f"{label}_{number % 3}"
                row = f"{table}/{worker}/{number}"
                answer = run(f"INSERT INTO {table} VALUES (?) RETURNING '{table}'", row)
                say(f"ack {row}" if answer == table else f"wrong {row}: {answer}")
                answer = run(f"SELECT '{table} ' || ?", row)
                if answer != f"{table} {row}":
                    say(f"wrong {row}: {answer}")
                time.sleep(0.25)
        except Exception as error:  # noqa: BLE001 - every driver has errors of its own
            say(f"error {error!r}")
            time.sleep(1)


def migrate(string: str) -> None:
    import dj_database_url
    import django
    from django.conf import settings
    from django.core.management import call_command

    applications = ["django.contrib.contenttypes", "django.contrib.auth"]
    DATABASES = {"default": dj_database_url.parse(string)}
    if "6432" in string:
        DATABASES["default"]["DISABLE_SERVER_SIDE_CURSORS"] = True
    settings.configure(DATABASES=DATABASES, INSTALLED_APPS=applications)
    django.setup()
    call_command("migrate")
    assert list(django.apps.apps.get_model("auth.Permission").objects.iterator(chunk_size=2))


def main(driver: str, label: str, *strings: str) -> None:
    if driver == "django":
        return migrate(strings[0])
    connect = {"psycopg": with_psycopg, "pg8000": with_pg8000, "sqlalchemy": with_sqlalchemy, "asyncpg": with_asyncpg}[driver]
    threading.Thread(target=work, args=(connect, label, list(strings), 0)).start()
    work(connect, label, list(strings), 1)


main(*sys.argv[1:])
