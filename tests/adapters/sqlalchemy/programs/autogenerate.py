"""The programs of ``test_autogenerate.py``."""

import sys


def import_alembic_last():
    import pragmatic_ddd_sqlalchemy

    assert "alembic" not in sys.modules
    import pragmatic_ddd_sqlalchemy.autogenerate  # noqa: F401  # the subject of the test
