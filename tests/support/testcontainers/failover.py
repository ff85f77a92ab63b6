"""Kills the leader of a test cluster under two versions of an application.

The first test passes. The second fails on purpose, because its application keeps using a dead connection.

Needs the packages psycopg and testcontainers, and the image `howdah`. Run it with `python failover.py`.
"""

import unittest
from collections.abc import Callable
from urllib.request import urlopen

import psycopg
from testcontainers.community.postgres import PostgresContainer


class Shop:
    def __init__(self, url: str) -> None:
        self.url = url
        self.connection = psycopg.connect(url, autocommit=True)

    def order(self, number: int) -> None:
        # A commit can succeed although its reply is lost, so repeating it must be harmless.
        self.connection.execute("INSERT INTO orders VALUES (%s) ON CONFLICT DO NOTHING", [number])

    def order_with_retries(self, number: int) -> None:
        for _ in range(5):
            try:
                if self.connection.closed:
                    self.connection = psycopg.connect(self.url, autocommit=True)
                return self.order(number)
            except psycopg.OperationalError:
                self.connection.close()
        raise RuntimeError("the database is unavailable")


class Failover(unittest.TestCase):
    def check(self, order: Callable[[Shop, int], None]) -> None:
        with PostgresContainer("howdah", driver=None).with_command("cluster").with_exposed_ports(8008) as db:
            faults = f"http://{db.get_container_host_ip()}:{db.get_exposed_port(8008)}/faults"
            shop = Shop(db.get_connection_url())
            shop.connection.execute("CREATE TABLE orders (number int PRIMARY KEY)")
            order(shop, 1)
            urlopen(f"{faults}/kill/leader", data=b"").close()
            order(shop, 2)
            self.assertEqual(shop.connection.execute("SELECT count(*) FROM orders").fetchone(), (2,))

    def test_with_retries(self) -> None:
        self.check(Shop.order_with_retries)

    def test_without_retries(self) -> None:
        self.check(Shop.order)


if __name__ == "__main__":
    unittest.main()
