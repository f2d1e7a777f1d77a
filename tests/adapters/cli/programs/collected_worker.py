"""An application that relies on the garbage collector, and on the flushes at the exit."""

import gc
import logging.handlers
import weakref
from pathlib import Path

import sqlalchemy as sa

from pragmatic_ddd_app import Application


class Cycle:
    def __init__(self):
        self.itself = self


early_cycle = Cycle()
early_reference = weakref.ref(early_cycle)
report = Path("report.txt").open("w")  # noqa: SIM115  # only the exit flushes it
log = logging.getLogger("shop")
log.addHandler(logging.handlers.MemoryHandler(100, target=logging.FileHandler("shop.log")))


def create_app():
    global early_cycle  # noqa: PLW0603  # drops the last reference to an object of the import
    early_cycle = None
    gc.collect()
    report.write(f"enabled={gc.isenabled()} collected={early_reference() is None}")
    report.write(f" frozen={gc.get_freeze_count() > 10_000}")
    log.warning("buffered")
    engine = sa.create_engine("sqlite:///shop.db")
    metadata = sa.MetaData()
    app = Application.service("shop", engine, metadata=metadata)
    metadata.create_all(engine)
    return app
