"""The execution options that the back ends and the stores read and set."""

import sqlalchemy as sa
from sqlalchemy.exc import OperationalError, SQLAlchemyError

_READ_ONLY_OPTION = "sqlite_read_only"
READ_ONLY = {_READ_ONLY_OPTION: True}


def reads_only(bind: sa.Connection | sa.Engine) -> bool:
    """Return whether a connection or an engine comes from ``read_only(engine)``."""
    return bool(bind.get_execution_options().get(_READ_ONLY_OPTION, False))


def chosen_isolation_level(connection: sa.Connection) -> str | None:
    """Return the level that was given to the connection or its engine, if any."""
    level: str | None = connection.get_execution_options().get("isolation_level")
    if level is None:
        # Set by create_engine(isolation_level=…); SQLAlchemy has no public name for it.
        level = getattr(connection.dialect, "_on_connect_isolation_level", None)
    return level


def set_isolation_level(connection: sa.Connection, level: str) -> None:
    """Set the level until the connection is closed.

    Raises:
        OperationalError: The driver failed. The connection has been invalidated.
    """
    try:
        connection.execution_options(isolation_level=level)
    except SQLAlchemyError:
        raise
    except Exception as error:
        connection.invalidate(error)
        raise OperationalError(None, None, error, connection_invalidated=True) from error
