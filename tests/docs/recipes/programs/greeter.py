"""A service that prints a greeting, which ``test_reload.py`` replaces."""

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import Application, Job, Router, enqueue


class Greet(Job, name="shop.greet"):
    pass


router = Router()


@router.subscriber("greeter")
def greet(job: Greet) -> None:
    print("GREETING", flush=True)


engine = sa.create_engine("sqlite:///shop.db")
metadata = sa.MetaData()
app = Application.service("shop", engine, metadata=metadata, routers=[router])
metadata.create_all(engine)
with orm.Session(engine) as session, session.begin():
    enqueue(session, Greet())
