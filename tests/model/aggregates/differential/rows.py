"""Writes and reads the rows with SQLAlchemy Core, so that the library cannot affect the verdict."""

import collections
import json

import attrs
import sqlalchemy as sa

from tests.model.aggregates.differential.plain import Line, Option, Order, Shipment
from tests.model.aggregates.differential.styles import Bid, OrderTouched, define_tables

_OPTION_COUNTS = {"a0": 2, "a1": 1, "b0": 1}


@attrs.frozen(kw_only=True)
class Stored:
    """The content of the database. ``orphans`` has the SKUs of the rows without a parent."""

    orders: list
    versions: dict
    orphans: list
    lines_with_attachment: set
    events: list


class Rows:
    """One set of tables. Each line starts with an attachment."""

    def __init__(self, engine, outbox, *, has_constraints):
        self.engine = engine
        self.outbox = outbox
        metadata = sa.MetaData()
        self.orders, self.lines, self.options, self.shipments, self.attachments = define_tables(
            metadata, has_constraints=has_constraints
        )
        metadata.create_all(engine)

    def reset(self, scenario):
        line_counts = {"a": 3 + scenario.more_lines, "b": 2, "c": 1}
        line_counts |= {f"batch{number}-": 1 for number in range(scenario.more_orders)}
        orders = []
        lines = []
        options = []
        for order_id, line_count in line_counts.items():
            values = {"details": {"tags": [1]}, "bids": [Bid(1)], "holds": {"x": {Bid(1)}}}
            orders.append({"id": order_id, "version": 3, "priority": 0, **values})
            for line_number in range(line_count):
                line = _child_row(len(lines) + 1, f"{order_id}{line_number}", line_number)
                lines.append(line | {"order_id": order_id, "notes": [1]})
                for number in range(_OPTION_COUNTS.get(line["sku"], 0)):
                    option = _child_row(len(options) + 1, f"{line['sku']}.{number}", number)
                    options.append(option | {"line_id": line["id"]})
        attachments = [{"line_id": line["id"]} for line in lines]
        shipments = [
            _child_row(number, f"{order_id}-shipment", 0) | {"order_id": order_id}
            for number, order_id in enumerate("ab", start=1)
        ]
        children = (self.attachments, self.options, self.lines, self.shipments)
        with self.engine.begin() as connection:
            for table in (self.outbox, *children, self.orders):
                connection.execute(sa.delete(table))
            connection.execute(sa.insert(self.orders), orders)
            connection.execute(sa.insert(self.lines), lines)
            connection.execute(sa.insert(self.options), options)
            connection.execute(sa.insert(self.shipments), shipments)
            connection.execute(sa.insert(self.attachments), attachments)

    def advance_version(self, order_id):
        update = sa.update(self.orders).values(version=self.orders.c.version + 1)
        with self.engine.begin() as connection:
            connection.execute(update.filter_by(id=order_id))

    def read(self):
        events = sa.select(self.outbox).filter_by(event_type=OrderTouched.event_type)
        with self.engine.connect() as connection:
            order_rows = connection.execute(sa.select(self.orders).order_by("id")).all()
            line_rows = connection.execute(sa.select(self.lines).order_by("position", "id")).all()
            option_rows = connection.execute(
                sa.select(self.options).order_by("position", "id")
            ).all()
            shipment_rows = connection.execute(sa.select(self.shipments)).all()
            lines_with_attachment = set(connection.scalars(sa.select(self.attachments)))
            event_rows = connection.execute(events).all()
        options = collections.defaultdict(list)
        for row in option_rows:
            options[row.line_id].append(Option(id=row.id, sku=row.sku, quantity=row.quantity))
        lines = collections.defaultdict(list)
        for row in line_rows:
            line = Line(
                id=row.id,
                sku=row.sku,
                quantity=row.quantity,
                notes=row.notes,
                options=options.pop(row.id, []),
            )
            lines[row.order_id].append(line)
        shipments = collections.defaultdict(list)
        for row in shipment_rows:
            shipments[row.order_id].append(Shipment(id=row.id, sku=row.sku, quantity=row.quantity))
        orders = [
            Order(
                id=row.id,
                priority=row.priority,
                details=row.details,
                bids=row.bids,
                holds=row.holds,
                lines=lines.pop(row.id, []),
                shipment=shipments[row.id].pop() if shipments[row.id] else None,
            )
            for row in order_rows
        ]
        unclaimed = [*lines.values(), *options.values(), *shipments.values()]
        return Stored(
            orders=orders,
            versions={row.id: row.version for row in order_rows},
            orphans=[child.sku for children in unclaimed for child in children],
            lines_with_attachment=lines_with_attachment,
            events=[(row.aggregate_id, json.loads(row.payload)["number"]) for row in event_rows],
        )


def _child_row(child_id, sku, number):
    # Earlier removals leave gaps between the positions.
    return {"id": child_id, "sku": sku, "quantity": 1, "position": 2 * number}
