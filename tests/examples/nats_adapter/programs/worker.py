"""A worker of the service on NATS."""

import sys

import sqlalchemy as sa

from tests.examples.nats_adapter.service import create_app


def serve(database_url, nats_url, settings):
    with create_app(sa.create_engine(database_url), nats_url, settings=settings):
        print("started")
        sys.stdin.read()
