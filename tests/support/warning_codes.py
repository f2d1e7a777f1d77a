"""Lets a test check a misuse warning without depending on its wording."""

import pytest


def warning_codes(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the codes of the captured records, in order."""
    codes = (getattr(record, "pragmatic_ddd_code", None) for record in caplog.records)
    return [code for code in codes if code]
