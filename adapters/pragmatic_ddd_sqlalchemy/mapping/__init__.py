"""``map_aggregate``, which maps a domain model that does not import SQLAlchemy."""

from pragmatic_ddd import _lazy_exports

_lazy_exports.expose_submodules(__name__)
