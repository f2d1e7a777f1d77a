"""The programs of ``test_autogenerate.py``."""

import sys


def import_alembic_last():
    import pragmatic_ddd_sqlalchemy

    assert "alembic" not in sys.modules
    import pragmatic_ddd_sqlalchemy.autogenerate  # noqa: F401  # the subject of the test


def import_alembic_first():
    import alembic.operations  # noqa: F401  # the subject of the test

    import pragmatic_ddd_sqlalchemy  # noqa: F401  # as above

    assert "pragmatic_ddd_sqlalchemy.autogenerate" in sys.modules


def import_alembic_before_the_outbox_is_defined():
    from pragmatic_ddd_sqlalchemy import metadata, outbox_table

    assert "alembic" not in sys.modules
    import alembic.operations  # noqa: F401  # the subject of the test

    outbox_table(metadata)
    assert "pragmatic_ddd_sqlalchemy.autogenerate" in sys.modules
