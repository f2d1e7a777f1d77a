"""A test that pytest runs next to the unpacked wheel and another project's adapter."""

import importlib


def is_rewritten(module):
    return importlib.import_module(module).__spec__.loader is __spec__.loader


def test_rewritten_modules():
    assert not is_rewritten("pragmatic_ddd.domain.aggregate")
    assert not is_rewritten("pragmatic_ddd_pytest.assertions")
    assert is_rewritten("pragmatic_ddd.testing.clock")
    assert is_rewritten("pragmatic_ddd_other.test_adapter")
