"""Writes through SQLAlchemy and psycopg until the first error: client.py PORT checked|unchecked"""

import sys
import time

from sqlalchemy import create_engine, text


def main(port: str, checks: bool) -> None:
    engine = create_engine(
        f"postgresql+psycopg://postgres:super@127.0.0.1:{port}/postgres",
        pool_pre_ping=checks,
    )
    while True:
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO written VALUES (:driver)"), {"driver": "psycopg"})
            time.sleep(0.03)
        time.sleep(0.09)


main(sys.argv[1], sys.argv[2] == "checked")
