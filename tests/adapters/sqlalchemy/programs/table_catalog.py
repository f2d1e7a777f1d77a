"""The programs of ``test_table_catalog.py``."""


def import_alembic_last():
    import sqlalchemy as sa

    import pragmatic_ddd_sqlalchemy

    connection = sa.create_engine("sqlite://").connect()
    pragmatic_ddd_sqlalchemy.metadata.create_all(connection)
    from alembic.autogenerate import compare_metadata
    from alembic.migration import MigrationContext

    assert compare_metadata(MigrationContext.configure(connection), sa.MetaData()) == []
