"""SQLite's result codes."""

from sqlalchemy.exc import DBAPIError

from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import Cause

_IO_ERROR = 10
_PRIMARY_CODES = {
    5: Cause.DATABASE_LOCKED,
    8: Cause.READ_ONLY,
    _IO_ERROR: Cause.STORAGE_FAILURE,
    13: Cause.STORAGE_FAILURE,  # disk full
}


def causes_of(error: DBAPIError) -> Cause:
    """Classify an error by its primary code, which is the lowest byte of the extended one."""
    if "no such table: " in str(error.orig):  # it has only the generic code
        return Cause.MISSING_TABLE
    code = getattr(error.orig, "sqlite_errorcode", 0) & 0xFF
    causes = _PRIMARY_CODES.get(code, Cause.UNKNOWN)
    # No response can be lost, but a commit may be in the file although syncing it has failed.
    return causes if code in (0, _IO_ERROR) else causes | Cause.REFUSED_COMMIT
