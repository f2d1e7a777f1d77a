"""The programs of ``test_assertions.py``."""


def use_without_extras():
    import sys

    sys.modules.update(sqlalchemy=None, punq=None, orjson=None)
    import pragmatic_ddd_pytest

    assert "pragmatic_ddd" not in sys.modules
    pragmatic_ddd_pytest.assert_events([], [])
    _ = pragmatic_ddd_pytest.OutboxTester
