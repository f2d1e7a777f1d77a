"""Operators read a saga's state by the text of its id, without the id's class."""

import uuid

import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.operations.saga_state import read_state

UUID = uuid.UUID(int=17)


@pytest.mark.parametrize(
    ("column_type", "value", "key", "is_found"),
    [
        (sa.Integer, 17, "ORD-0017", True),
        (sa.Integer, -17, "-17", True),
        (sa.Integer, 17, "17-0003", False),
        (sa.Uuid, UUID, f"order-{UUID}", True),
    ],
)
def test_the_state_is_found_despite_a_prefix(column_type, value, key, is_found):
    table = sa.Table("states", sa.MetaData(), sa.Column("id", column_type, primary_key=True))
    instance = {"state_table": "states", "state_schema": None, "saga_key": key}
    with sa.create_engine("sqlite://", poolclass=sa.NullPool).begin() as connection:
        table.create(connection)
        connection.execute(table.insert().values(id=value))
        assert isinstance(read_state(instance, connection), dict) is is_found
