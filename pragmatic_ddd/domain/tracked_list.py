"""Pickles of stored format 1 name this module, so it must stay importable."""

from pragmatic_ddd.domain.tracking import TrackedList  # noqa: F401
from pragmatic_ddd.domain.tracking import _default_key as _known_by  # noqa: F401
