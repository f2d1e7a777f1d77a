"""The programs of ``test_members.py``."""

import sys


def import_the_serializer():
    import pragmatic_ddd_orjson  # noqa: F401  # the subject of the test

    assert "pydantic" not in sys.modules
