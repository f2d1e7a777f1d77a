"""A module that reports a missing optional dependency when it is imported."""

from pragmatic_ddd.errors import MissingDependencyError

raise MissingDependencyError("install pragmatic-ddd[shop]")
