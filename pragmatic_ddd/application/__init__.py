"""The application layer: outbox, inbox, event dispatch, commands, queries and configuration."""

from pragmatic_ddd import _lazy_exports

_lazy_exports.expose_submodules(__name__)
