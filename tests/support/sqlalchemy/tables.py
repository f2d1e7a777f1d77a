"""All tables that the library defines."""

import sqlalchemy as sa

import pragmatic_ddd_sqlalchemy as library


def every_table(**options):
    """Return a metadata with the tables of all public definitions, including future ones."""
    metadata = sa.MetaData(**options)
    for name in library.__all__:
        if name.endswith(("_table", "_tables")):
            getattr(library, name)(metadata)
    return metadata
