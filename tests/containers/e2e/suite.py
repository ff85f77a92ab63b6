"""Starts a database as a test suite with testcontainers would, with default settings apart from the image's name.

suite.py IMAGE LABEL: prints the current user and database."""

import sys

import psycopg
from testcontainers.community.postgres import PostgresContainer

image, label = sys.argv[1:]
key, value = label.split("=")
container = PostgresContainer(image, driver=None).with_kwargs(labels={key: value})
with container as postgres:
    with psycopg.connect(postgres.get_connection_url()) as connection:
        print(connection.execute("SELECT current_user || ' in ' || current_database()").fetchone()[0])
