"""A service that leaves a file open. It defines its job, whose class refers to this module."""

import gc
from pathlib import Path

import sqlalchemy as sa

from pragmatic_ddd_app import Application, Job, Router, enqueue

router = Router()
open_files = []


class Export(Job, name="open-file.export"):
    line: str


@router.subscriber("export")
def export(job: Export) -> None:
    open_files[0].write(job.line)


def export_a_job():
    gc.unfreeze()  # tests/startup has frozen objects, which the exit would not collect
    open_files.append(Path("export.csv").open("w"))  # noqa: SIM115  # only the exit flushes it
    engine = sa.create_engine("sqlite:///shop.db")
    metadata = sa.MetaData()
    app = Application.service("shop", engine, metadata=metadata, routers=[router])
    metadata.create_all(engine)
    with app:
        with app.session() as session, session.begin():
            enqueue(session, Export(line="order 7"))
        assert app.wait_until_idle()
