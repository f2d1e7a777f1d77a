"""Keeps the released import paths of modules that were merged or renamed working."""

import importlib
import sys
from collections.abc import Mapping
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType


def register(package: str, moved: Mapping[str, str]) -> None:
    """Make each old module name an alias of the module that replaced it.

    Call this at the end of the package's ``__init__``. It imports nothing: a module that is not
    loaded yet is resolved when its old name is first imported.

    Args:
        package: The name of the calling package.
        moved: New module names by old name, both relative to the package. An empty new name
            means the package itself.
    """
    deferred = {}
    for old, new in moved.items():
        old_name, new_name = f"{package}.{old}", f"{package}.{new}".rstrip(".")
        if (module := sys.modules.get(new_name)) is None:
            deferred[old_name] = new_name
            continue
        sys.modules[old_name] = module
        # Some packages export a function that is named like its old module.
        vars(sys.modules[package]).setdefault(old, module)
    if deferred:
        sys.meta_path.append(_AliasImporter(deferred))


class _AliasImporter(MetaPathFinder, Loader):
    def __init__(self, new_names: Mapping[str, str]) -> None:
        self._new_names = new_names

    def find_spec(self, fullname: str, *_: object, **__: object) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in self._new_names else None

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns whatever is in sys.modules after this call.
        sys.modules[module.__name__] = importlib.import_module(self._new_names[module.__name__])
