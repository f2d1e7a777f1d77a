"""SQLite's result codes."""

from sqlalchemy.exc import DBAPIError

from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import Cause

_PRIMARY_CODES = {
    5: Cause.DATABASE_LOCKED,
    8: Cause.READ_ONLY,
    10: Cause.STORAGE_FAILURE,  # I/O error
    13: Cause.STORAGE_FAILURE,  # disk full
}


def causes_of(error: DBAPIError) -> Cause:
    """Classify an error by its primary code, which is the lowest byte of the extended one."""
    if "no such table: " in str(error.orig):  # it has only the generic code
        return Cause.MISSING_TABLE
    return _PRIMARY_CODES.get(getattr(error.orig, "sqlite_errorcode", 0) & 0xFF, Cause.UNKNOWN)
