"""The programs of ``test_health.py``."""

import logging
import sys

import sqlalchemy as sa

from tests.adapters.app.shop import Paid, an_app


def serve(url):
    logging.basicConfig(level=logging.INFO, stream=sys.stdout)
    app = an_app(sa.create_engine(url))
    app.subscriber("record", event_type=Paid)(lambda _: None)
    app.run(health_port=0)
