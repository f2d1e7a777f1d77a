"""Engines and connections: set-up, limits, timeouts, failover, forks and server-side rollbacks."""

from pragmatic_ddd import _lazy_exports

_lazy_exports.expose_submodules(__name__)
