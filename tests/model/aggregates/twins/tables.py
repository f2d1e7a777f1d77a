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

    define("customers", number("version"))
    define("products", number("version"), number("line_count"))
    define("orders", number("version"), reference("customer", cascades=has_passive_deletes))
    define(
        "lines",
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
    return tables


def reset_rows(engine, tables):
    with engine.begin() as connection:
        for table in reversed(tables.values()):
            connection.execute(table.delete())
        for name, table in tables.items():
            rows = [{"id": key, **row} for key, row in INITIAL_ROWS[name].items()]
            connection.execute(table.insert(), rows)


def read_rows(engine, tables):
    """Read only the columns of the initial rows, because twins set no versions or positions."""
    rows = {}
    with engine.connect() as connection:
        for name, table in tables.items():
            columns = next(iter(INITIAL_ROWS[name].values()))
            stored = connection.execute(table.select()).mappings()
            rows[name] = {row["id"]: {column: row[column] for column in columns} for row in stored}
    return rows


def find_ids(rows, table, column, value):
    return [key for key, row in rows[table].items() if row[column] == value]


def delete_row(rows, table, key):
    rows[table].pop(key, None)
    for dependent_table, column in _CASCADES.get(table, ()):
        for dependent_key in find_ids(rows, dependent_table, column, key):
            delete_row(rows, dependent_table, dependent_key)
