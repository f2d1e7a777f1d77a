"""The programs of ``test_default_notifications.py``."""

import multiprocessing

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.store import notifications
from tests.support.durable.service import an_app, publish

# The application must live until the exit, as one at the top of a script does.
applications = []


def write_in_child_and_parent(url):
    notifications.CLOSE_SECONDS = 20
    app = an_app(sa.create_engine(url), roles="write")
    applications.append(app)
    app.start()
    child = multiprocessing.get_context("fork").Process(target=publish, args=(app, "a1"))
    child.start()
    child.join()
    assert child.exitcode == 0
    publish(app, "b1")
