"""The programs of ``test_health.py``."""

import logging
import sys

import sqlalchemy as sa

from tests.adapters.app.shop import an_app


def serve(url):
    logging.basicConfig(level=logging.INFO, stream=sys.stdout)
    an_app(sa.create_engine(url)).run(health_port=0)
