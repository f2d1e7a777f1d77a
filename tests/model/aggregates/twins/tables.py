"""The tables, and their rows in the form ``{table: {id: {column: value}}}``."""

import sqlalchemy as sa

INITIAL_ROWS = {
    "customers": {1: {}, 2: {}},
    "products": {1: {}, 2: {}, 3: {}},
    "orders": {1: {"customer_id": 1}, 2: {"customer_id": 1}, 3: {"customer_id": 2}},
    "lines": {
        key: {"order_id": key // 10, "product_id": key % 10, "sku": key, "quantity": key}
        for key in (11, 12, 13, 21, 22, 31)
    },
    "options": {1: {"line_id": 11}, 2: {"line_id": 21}},
    # These belong to no aggregate. A hold prevents the deletion of its line; the others cascade.
    "notes": {1: {"line_id": 11}, 2: {"line_id": 22}},
    "picks": {1: {"line_id": 12}, 2: {"line_id": 22}},
    "holds": {1: {"line_id": 31}},
}
_CASCADES = {
    "customers": [("orders", "customer_id")],
    "orders": [("lines", "order_id")],
    "lines": [("options", "line_id"), ("notes", "line_id"), ("picks", "line_id")],
}
# The table that joined inheritance adds to each of these.
_SUBCLASS_TABLES = {"orders": "rush_orders", "lines": "gift_lines"}


def is_of_subclass(row_id):
    """In a style with inheritance, an odd id belongs to a ``RushOrder`` or a ``GiftLine``."""
    return row_id % 2 == 1


def table_name(name, *, has_passive_deletes):
    """Styles share two sets of tables, because creating them is slow."""
    return f"passive_{name}" if has_passive_deletes else name


def define_tables(metadata, *, has_passive_deletes, declares_everything=True):
    tables = {}

    def define(name, *items):
        key = sa.Column("id", sa.Integer, primary_key=True, autoincrement=False)
        full_name = table_name(name, has_passive_deletes=has_passive_deletes)
        tables[name] = sa.Table(full_name, metadata, key, *items)

    def number(name):
        return sa.Column(name, sa.Integer, nullable=False, server_default="1")

    def reference(parent, *, cascades=False):
        key = sa.ForeignKey(tables[f"{parent}s"].c.id, ondelete="CASCADE" if cascades else None)
        return sa.Column(f"{parent}_id", sa.Integer, key, nullable=False)

    def kind():
        return sa.Column("kind", sa.String(10), nullable=False, server_default="base")

    define("customers", number("version"))
    define("products", number("version"), number("line_count"))
    define("orders", kind(), number("version"), reference("customer", cascades=has_passive_deletes))
    define(
        "lines",
        kind(),
        reference("order", cascades=has_passive_deletes),
        reference("product"),
        number("sku"),
        number("quantity"),
        number("position"),
        *([sa.UniqueConstraint("order_id", "sku")] if declares_everything else []),
    )
    define("options", reference("line", cascades=has_passive_deletes))
    define("notes", reference("line", cascades=True))
    define("picks", reference("line", cascades=declares_everything))
    define("holds", reference("line"))
    for name, subclass_table in _SUBCLASS_TABLES.items():
        on_delete = "CASCADE" if has_passive_deletes else None
        key = sa.ForeignKeyConstraint(["id"], [tables[name].c.id], ondelete=on_delete)
        define(subclass_table, key)
    return tables


def reset_rows(engine, tables, *, is_joined):
    with engine.begin() as connection:
        for table in reversed(tables.values()):
            connection.execute(table.delete())
        for name, initial_rows in INITIAL_ROWS.items():
            rows = [{"id": key, **row} for key, row in initial_rows.items()]
            connection.execute(tables[name].insert(), rows)
        for name, subclass_table in _SUBCLASS_TABLES.items():
            table = tables[name]
            ids = list(filter(is_of_subclass, INITIAL_ROWS[name]))
            connection.execute(table.update().where(table.c.id.in_(ids)).values(kind="subclass"))
            if is_joined:
                connection.execute(tables[subclass_table].insert(), [{"id": key} for key in ids])


def read_rows(engine, tables, *, is_joined):
    """Read only the columns of the initial rows, because twins set no versions or positions."""
    rows = {}
    with engine.connect() as connection:
        for name, initial_rows in INITIAL_ROWS.items():
            columns = next(iter(initial_rows.values()))
            stored = connection.execute(tables[name].select()).mappings()
            rows[name] = {row["id"]: {column: row[column] for column in columns} for row in stored}
        for name, subclass_table in _SUBCLASS_TABLES.items() if is_joined else ():
            joined_ids = connection.scalars(tables[subclass_table].select()).all()
            for key in set(filter(is_of_subclass, rows[name])).difference(joined_ids):
                rows[name][key]["is_missing_in"] = subclass_table
    return rows


def find_ids(rows, table, column, value):
    return [key for key, row in rows[table].items() if row[column] == value]


def delete_row(rows, table, key):
    rows[table].pop(key, None)
    for dependent_table, column in _CASCADES.get(table, ()):
        for dependent_key in find_ids(rows, dependent_table, column, key):
            delete_row(rows, dependent_table, dependent_key)
