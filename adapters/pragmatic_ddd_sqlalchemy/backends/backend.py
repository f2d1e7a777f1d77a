"""Everything that differs between databases, by subject."""

from collections.abc import Callable

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.cdc import CdcSql
from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import IOutboxDialect
from pragmatic_ddd_sqlalchemy.backends.interfaces.syntax import ISyntax


@attrs.frozen(kw_only=True, eq=False)
class Backend:
    """One database's implementation of each interface. It has no state, so engines share it.

    Attributes:
        names: The names of its SQLAlchemy dialects.
        syntax: The pieces from which shared statements are built.
        outbox: Returns the statements for an outbox table.
        cdc: Returns those for change data capture. ``None`` if no connector reads this database.
    """

    names: tuple[str, ...]
    syntax: ISyntax
    outbox: Callable[[sa.Table, sa.Dialect], IOutboxDialect]
    cdc: Callable[[sa.Table, sa.Dialect], CdcSql] | None
