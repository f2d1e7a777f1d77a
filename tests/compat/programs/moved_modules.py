"""The programs of ``test_moved_modules.py``."""


def read_an_attribute():
    import pragmatic_ddd_sqlalchemy as adapter

    assert adapter.engine is adapter.connections.engine


def import_a_function():
    from pragmatic_ddd_sqlalchemy.inbox_table import inbox_table as function

    # isort: split
    from pragmatic_ddd_sqlalchemy import inbox_table

    assert inbox_table is function


def load_on_first_use():
    import sys

    import pragmatic_ddd.testing.clock

    assert "pytest" not in sys.modules
    import pragmatic_ddd.testing.wallets

    assert pragmatic_ddd.testing.wallets is pragmatic_ddd.testing.repository


def unpickle():
    import pickle

    loaded = pickle.loads(b"cpragmatic_ddd.errors.root\nDomainError\n.")
    from pragmatic_ddd import DomainError

    assert loaded is DomainError
