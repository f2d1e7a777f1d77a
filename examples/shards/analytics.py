"""A service with one database, which records the events of all shards."""

import sqlalchemy as sa
from sqlalchemy import orm

from examples.shards import settings
from examples.shards.shop import CartAbandoned, ItemAdded
from pragmatic_ddd_app import Application, Router

metadata = sa.MetaData()
activity = sa.Table(
    "activity",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("cart_id", sa.String(40), nullable=False),
    sa.Column("action", sa.String(60), nullable=False),
)
router = Router()


@router.subscriber("activity", topic=settings.SHOP, start="earliest")
def record(event: ItemAdded | CartAbandoned, session: orm.Session) -> None:
    action = f"added {event.item}" if isinstance(event, ItemAdded) else "abandoned"
    session.execute(activity.insert(), {"cart_id": event.aggregate_id, "action": action})


def create_app() -> Application[sa.Engine]:
    name = f"{settings.SHOP}-analytics"
    return Application.service(
        name,
        sa.create_engine(settings.ANALYTICS_URL, pool_pre_ping=True),
        metadata=metadata,
        routers=[router],
        broker=settings.BROKER_URL,
        topic=name,
        roles="write",
    )
