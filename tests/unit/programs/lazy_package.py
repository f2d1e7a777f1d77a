"""The ``__init__`` of the package that ``test_lazy_exports.py`` creates."""

from pragmatic_ddd import _lazy_exports

if not _lazy_exports.defer(__name__):
    from lazy_sample.fast import FAST
    from lazy_sample.slow import SLOW

__all__ = ["FAST", "SLOW"]
