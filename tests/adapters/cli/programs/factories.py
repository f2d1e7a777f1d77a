"""The values of ``--app`` in ``test_app_loading.py`` and ``test_run_logging.py``."""

import contextlib
import logging

import sqlalchemy as sa

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application

NOT_CALLABLE = "text"


def create():
    metadata = sa.MetaData()
    engine = sa.create_engine("sqlite:///shop.db", poolclass=sa.NullPool)
    app = Application.service("shop", engine, metadata=metadata)
    metadata.create_all(engine)
    return app


class Root:
    create = staticmethod(create)


def raises():
    raise ZeroDivisionError("a bug in the composition root")


def is_misconfigured():
    raise ConfigurationError(["OUTBOX_POLL_INTERVAL=1: expected a duration", "OUTBOX_LEASE=2: no"])


def leaves():
    raise SystemExit(0)


def returns_text():
    return "application"


def configures_logging():
    logging.basicConfig(level=logging.WARNING, format="%(levelname)s %(name)s")
    return create()


def configures_the_librarys_logger():
    logging.getLogger("pragmatic_ddd").setLevel(logging.INFO)
    return configures_logging()


@contextlib.contextmanager
def logs_at_exit():
    """The command sets up logging after it has loaded the application."""

    def has_a_bug():
        raise ZeroDivisionError("a bug\nin two lines")

    yield create()
    try:
        has_a_bug()
    except ZeroDivisionError:
        logging.getLogger("shop").exception("it failed\nin two lines")
    logging.getLogger("shop").debug("a detail")
