"""The ``__init__`` of the package that ``test_lazy_exports.py`` creates."""

from pragmatic_ddd import _lazy_exports

_DEFERRED = {"lazy_sample.fast": ["FAST"], "lazy_sample.slow": ["SLOW"]}

if not _lazy_exports.defer(__name__, _DEFERRED):
    from lazy_sample.fast import FAST
    from lazy_sample.slow import SLOW

__all__ = ["FAST", "SLOW"]
