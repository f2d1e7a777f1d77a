"""The suite of ``test_no_roles.py``. Importing it starts the application."""

import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd_app import Application, IUnitOfWork, Job, Router, enqueue

router = Router()
sent = []


class Send(Job, name="no-roles.send"):
    text: str


@router.subscriber("mail")
def send(job: Send):
    sent.append(job.text)


def request(text, work: IUnitOfWork):
    enqueue(work, Send(text=text))


metadata = sa.MetaData()
engine = sa.create_engine("sqlite:///shop.db", poolclass=sa.NullPool)
app = Application.service("shop", engine, metadata=metadata, routers=[router])
metadata.create_all(engine)
app.start(roles="write,relay,consume", subscribers=["mail"])


def test_the_start_takes_no_roles():
    assert list(app.health().components) == ["application"]


def test_a_tester_delivers(outbox_tester):
    outbox = outbox_tester(app)
    app.execute(request, "tested")
    outbox.deliver()

    assert sent == ["tested"]


def test_the_restart_after_a_tester_takes_no_roles(caplog):
    app.execute(request, "real")

    with pytest.raises(RuntimeError, match=r"pragmatic_ddd_no_roles.*engine=.*override"):
        app.wait_until_idle(dt.timedelta())
    assert list(app.health().components) == ["application"]
    assert not caplog.text
