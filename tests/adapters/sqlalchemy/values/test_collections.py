"""An aggregate stores the changes to a collection of any class that its column accepts."""

import collections
from collections.abc import Mapping, Sequence

import pytest
import sqlalchemy as sa

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app import Application
from pragmatic_ddd_orjson import ValueCodecs
from pragmatic_ddd_sqlalchemy import ValueObjectType
from tests.adapters.sqlalchemy.values.channels import mapped


@pytest.mark.parametrize(
    ("annotation", "content"),
    [
        (dict[int, int], collections.Counter([0])),
        (dict[int, int], collections.defaultdict(int, {0: 1})),
        (Mapping[int, int], collections.UserDict({0: 1})),
        (Sequence[int], collections.deque([1])),
    ],
)
def test_a_change_in_place_is_stored_after_a_flush_and_after_a_load(annotation, content):
    column_type = ValueObjectType(ValueCodecs().codec(annotation))
    with mapped(annotation, {"content": column_type}) as (root, engine):
        metadata = sa.inspect(root).local_table.metadata
        app = Application.service("shop", engine, metadata=metadata, roles=[])
        metadata.create_all(engine)

        def create(holder_id: int, work: IUnitOfWork):
            holder = root(id=holder_id, content=content.copy())
            work.add(holder)
            sa.inspect(holder).session.flush()
            holder.content[0] += 1

        def increment(holder_id: int, work: IUnitOfWork):
            work.get(root, holder_id).content[0] += 1

        app.execute(create, 1)
        app.execute(increment, 1)

        with app.session() as session:
            assert session.get(root, 1).content[0] == 3
