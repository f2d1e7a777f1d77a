"""A service whose own suites use the tester."""

import sqlalchemy as sa

from pragmatic_ddd_app import Application, Job, Router, enqueue


class Greet(Job, name="tester.greet"): ...


router = Router()
greeted = []


@router.subscriber("greeting")
def greet(job: Greet):
    greeted.append(job.aggregate_id)


engine = sa.create_engine("sqlite:///club.db")
metadata = sa.MetaData()
app = Application.service("shop", engine, metadata=metadata, events=[], routers=[router])
metadata.create_all(engine)


def join(name):
    with app.session() as session, session.begin():
        enqueue(session, Greet(aggregate_id=name))
