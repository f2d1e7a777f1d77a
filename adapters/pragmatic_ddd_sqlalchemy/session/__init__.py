"""Session integration: collects the events of aggregates and stores them at commit."""

from pragmatic_ddd import _lazy_exports

_lazy_exports.expose_submodules(__name__)
