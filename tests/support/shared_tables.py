"""Tables in a database that several runs share. `make bench-peers` uses this without pytest."""

from contextlib import suppress

import sqlalchemy as sa

_DESTINATIONS = "outbox_destination"


def create_in_shared_database(metadata: sa.MetaData, engine: sa.Engine) -> None:
    """Create the tables, although another test run may be creating that of the destinations."""
    for table in metadata.tables.values():
        if table.name == _DESTINATIONS:
            with suppress(sa.exc.DBAPIError):  # create_all repeats any other error
                table.create(engine, checkfirst=True)
    metadata.create_all(engine)


def drop_own_tables(metadata: sa.MetaData, engine: sa.Engine) -> None:
    """Drop the tables, except that of the destinations, which all outboxes of a database share."""
    own = [table for table in metadata.tables.values() if table.name != _DESTINATIONS]
    metadata.drop_all(engine, own)
