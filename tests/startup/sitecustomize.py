"""Reduces the time that each interpreter of a test run spends in the garbage collector.

Python imports this module at startup if its folder is on ``PYTHONPATH``. It imports only modules
that are built in, because tests check what an import loads, and gevent must patch the others first.
"""

import gc
import sys
from importlib.machinery import PathFinder, SourceFileLoader

# With the defaults of 700, 10 and 10, most objects are scanned many times while they are in use.
_THRESHOLDS = (20_000, 4, 4)
# Programs import these first. An adapter for a broker may be imported later, when a freeze would
# also include the program's own objects.
_LARGE_MODULES = (
    "pragmatic_ddd",
    "pragmatic_ddd_app",
    "pragmatic_ddd_sqlalchemy",
    # Those two packages defer their exports, so most of their code is loaded by these.
    "pragmatic_ddd_app.application",
    "pragmatic_ddd_sqlalchemy.outbox",
    "pragmatic_ddd_sqlalchemy.store.outbox_store",
)


class _FreezingLoader(SourceFileLoader):
    """Excludes the imported objects from later collections, above all from those at the exit."""

    def exec_module(self, module):
        super().exec_module(module)
        gc.freeze()


class _LargeModuleFinder:
    @staticmethod
    def find_spec(name, path=None, _target=None):
        # Hypothesis warns if it first runs after a freeze, so tests/conftest.py freezes later.
        if name not in _LARGE_MODULES or "hypothesis" in sys.modules:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None or type(spec.loader) is not SourceFileLoader:
            return None
        spec.loader = _FreezingLoader(name, spec.origin)
        return spec


gc.set_threshold(*_THRESHOLDS)
sys.meta_path.insert(0, _LargeModuleFinder)
