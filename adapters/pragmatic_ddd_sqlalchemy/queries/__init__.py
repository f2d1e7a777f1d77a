"""The read side: pagination and projections."""

from pragmatic_ddd import _lazy_exports

_lazy_exports.expose_submodules(__name__)
