"""The tables, rows, clock and transactions that deliveries, read models, timers and sagas share."""

from pragmatic_ddd import _lazy_exports

_lazy_exports.expose_submodules(__name__)
