"""Programs that leave a job in an open session. They create ``shop.db`` in their folder."""

import os

import sqlalchemy as sa

from pragmatic_ddd_app import Application, Job, Router, enqueue


class Mail(Job, name="shop.mail"): ...


router = Router()
router.subscriber("mail", event_type=Mail)(lambda job: None)
engine = sa.create_engine("sqlite:///shop.db")
app = Application.service("shop", engine, metadata=sa.MetaData(), routers=[router])
session = app.session()
enqueue(session, Mail())


def fork():
    if os.fork():
        os.wait()


def crash():
    raise KeyError


def fail_a_request():
    session.rollback()
    import flask  # after the application was created

    web = flask.Flask("shop")
    web.teardown_appcontext(lambda _: request_session.close())
    request_session = app.session()

    @web.get("/")
    def reject():
        enqueue(request_session, Mail())
        flask.abort(409)

    assert web.test_client().get("/").status_code == 409
