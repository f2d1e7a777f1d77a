"""Stores the order list in a separate table."""

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from examples.checkout.orders.application.order_list import OrderSummary, summary_of
from examples.checkout.orders.domain import Order
from examples.checkout.orders.infrastructure.tables import order_list
from pragmatic_ddd.ports import PageRequest, PageResult
from pragmatic_ddd_sqlalchemy import Keyset, OrderedQuery, SqlAlchemyProjectionMaterializer

# The newest order comes first if clients choose ids that sort by time, such as UUIDv7.
_BY_DESCENDING_ID = OrderedQuery(
    sa.select(*(order_list.c[field] for field in attrs.fields_dict(OrderSummary))),
    Keyset([order_list.c.order_id.desc()]),
    lambda row: OrderSummary(**row._asdict()),
)


@attrs.frozen
class SqlAlchemyOrderList:
    """Lists a customer's orders. Async code calls it through ``run_sync``."""

    bind: sa.Engine | sa.Connection

    def page(self, customer_id: str, request: PageRequest) -> PageResult[OrderSummary]:
        by_customer = order_list.c.customer_id == customer_id
        with orm.Session(self.bind) as session:
            return _BY_DESCENDING_ID.page(session, request, where=by_customer)

    def resynchronize(self, aggregate_id: object) -> None:
        """Rebuild the row from the order, so that duplicate or late events are harmless."""
        with orm.Session(self.bind) as session, session.begin():
            rows = SqlAlchemyProjectionMaterializer(OrderSummary, order_list, session)
            seen = rows.version_of(aggregate_id)
            # Load the order second, so a higher row version cannot come from a concurrent update.
            order = session.get(Order, aggregate_id)
            if order is None or (seen is not None and seen > order.version):
                rows.remove(aggregate_id)
            if order is not None:
                rows.materialize(summary_of(order), version=order.version)
