"""Session integration: collects the events of aggregates and stores them at commit."""

from pragmatic_ddd import _lazy_exports, _moved_modules

_lazy_exports.expose_submodules(__name__)
_moved_modules.register(__name__, {"stored_state": "consistency.stored_state"})
