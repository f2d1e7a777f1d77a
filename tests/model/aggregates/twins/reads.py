"""The reads that can be drawn. Each records how the rule's exceptions may change its result."""

import collections

import attrs
import sqlalchemy as sa

from tests.model.aggregates.twins.program import SUBCLASSES, require
from tests.model.aggregates.twins.tables import INITIAL_ROWS, is_of_subclass, table_name

_TEXT_AUTOFLUSHES = not sa.__version__.startswith("2.0.")


@attrs.frozen
class NumberRead:
    expression: str
    omitted_shares: set[int]  # exception 1

    def allows(self, actual, plain):
        return plain - actual in self.omitted_shares


@attrs.frozen
class IdsRead:
    expression: str
    may_omit: set[int]  # exception 1
    must_omit: set[int]  # likewise
    may_show_once: set[int]  # exceptions 2 and 3

    def allows(self, actual, plain):
        counts = collections.Counter(actual)
        return self.must_omit.isdisjoint(actual) and all(
            counts[key] == plain.count(key)
            or (counts[key] == 0 and key in self.may_omit)
            or (counts[key] == 1 and key in self.may_show_once)
            for key in {*actual, *plain}
        )


def draw_reads(program, weights):
    for _ in range(program.choose([0, 1, 1, 2])):
        program.draw_step(weights)


def get_root(program):
    name = program.choose(["Order", "Order", "Order", "Customer"])
    program.write(f"work.get({name}, {program.choose_id(f'{name.lower()}s')})")


def get_line(program):
    line_id = program.choose(list(INITIAL_ROWS["lines"]))
    _see_ids(program, f"ids([session.get(Line, {line_id})])", "lines")


def get_listener_effect(program):
    expression = f"work.get(Product, {program.choose_id('products')}).line_count"
    _see_number(program, expression, lambda rows: len(rows["lines"]))


def load_lines(program):
    expression = f"ids(work.get(Order, {program.choose_id('orders')}).lines)"
    _see_ids(program, expression, "lines", may_show_once=program.backref_lines)


def load_across_aggregates(program):
    require(program.style.is_declarative)
    name, table = program.choose([("Product", "lines"), ("Customer", "orders")])
    root_id = program.choose_id(f"{name.lower()}s")
    _see_ids(program, f"ids(work.get({name}, {root_id}).{table})", table)


def find_all(program):
    name = program.choose(["Order", "Line"])
    _find(program, name, f"{name.lower()}s")


def find_subclass(program):
    require(program.style.inheritance)
    base_name = program.choose(list(SUBCLASSES))
    _find(program, SUBCLASSES[base_name], f"{base_name.lower()}s")


def count_subclass(program):
    forms = ["sa.select(sa.func.count({}.id))", "sa.select(sa.func.count()).select_from({})"]
    _count_subclass(program, program.choose(forms))


def count_subclass_by_condition(program):
    # With a single table, SQLAlchemy 2.0 would count the rows of the base class too.
    require(program.style.inheritance == "joined")
    _count_subclass(program, "sa.select(sa.func.count()).where({}.id > 0)")


def count(program):
    name = program.choose(["Line", "Line", "Order", "Customer", "Note", "Pick"])
    table = f"{name.lower()}s"
    query = f"sa.select(sa.func.count({name}.id))"
    _see_query(program, query, lambda rows: len(rows[table]), table)


def count_grandchildren(program):
    _see_query(program, "sa.select(sa.func.count(Option.id))", lambda rows: len(rows["options"]))


def total(program):
    query = "sa.select(sa.func.sum(Line.quantity))" + program.choose(["", ".join(Order)"])
    _see_query(program, query, lambda rows: sum(_line_values(rows, "quantity")), "lines")


def exists(program):
    require(program.style.is_declarative)
    query = "sa.select(sa.func.count(Product.id)).where(Product.lines.any())"
    _see_query(program, query, lambda rows: len(set(_line_values(rows, "product_id"))))


def raw_sql(program):
    table = program.choose(["lines", "lines", "orders", "customers", "picks"])
    executor = program.choose(["session", "session", "session.connection()"])
    if executor == "session" and _TEXT_AUTOFLUSHES:
        program.note_query()
    name = table_name(table, has_passive_deletes=program.style.has_passive_deletes)
    expression = f'ids({executor}.execute(sa.text("SELECT id FROM {name}")))'
    orphans = {key for orphan_table, key in program.orphaned if orphan_table == table}
    _see_ids(program, expression, table, may_show_once=orphans)


def flush(program):
    program.write("session.flush()")
    program.note_flush()


# These must not delete a removed order, because they can filter it out.
FILTERABLE_READS = {
    get_root: 5,
    get_line: 1,
    get_listener_effect: 2,
    load_lines: 3,
    load_across_aggregates: 2,
    find_all: 3,
    find_subclass: 4,
    count_subclass: 4,
    count: 4,
    total: 2,
}
READS = FILTERABLE_READS | {
    count_grandchildren: 1,
    count_subclass_by_condition: 3,
    exists: 1,
    raw_sql: 3,
}
READS_AND_FLUSH = READS | {flush: 2}


def _count_subclass(program, form):
    require(program.style.inheritance)
    base_name = program.choose(list(SUBCLASSES))
    table = f"{base_name.lower()}s"
    query = form.format(SUBCLASSES[base_name])
    _see_query(program, query, lambda rows: sum(map(is_of_subclass, rows[table])), table)


def _find(program, name, table):
    expression = f"ids(session.scalars(sa.select({name})))"
    _see_ids(program, expression, table, must_omit=_must_omit(program, table))
    program.note_query()


def _see_query(program, query, compute, table=None):
    expression = f"session.scalar({query}) or 0"
    _see_number(program, expression, compute, must_omit=_must_omit(program, table))
    program.note_query()


def _must_omit(program, table):
    """As after ``session.delete``, a query that follows a flush finds no part of a removed root."""
    if not (program.removed_root and (program.autoflushes or program.has_flushed_removal)):
        return False
    removed_table, _ = program.removed_root
    return table == removed_table or (table, removed_table) == ("lines", "orders")


def _see_number(program, expression, compute, *, must_omit=False):
    program.write(f"see({expression})")
    shares = {
        compute(rows) - compute(program.without_removed(rows)) for rows in _visible_rows(program)
    }
    program.reads.append(NumberRead(expression, shares if must_omit else shares | {0}))


def _see_ids(program, expression, table, may_show_once=(), *, must_omit=False):
    program.write(f"see({expression})")
    removed_ids = [
        rows[table].keys() - program.without_removed(rows)[table].keys()
        for rows in _visible_rows(program)
    ]
    may_omit = set().union(*removed_ids)
    absent_ids = set.intersection(*removed_ids) if must_omit else set()
    program.reads.append(IdsRead(expression, may_omit, absent_ids, set(may_show_once)))


def _visible_rows(program):
    """Return the states from which a read may omit the removed root. Only a flush allows that."""
    return [program.rows] if program.autoflushes else program.flushed_rows


def _line_values(rows, column):
    return [row[column] for row in rows["lines"].values()]
