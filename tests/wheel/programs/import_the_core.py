"""Imports every module of the core, and prints the third-party packages that this loads."""

import importlib
import pkgutil
import sys


def import_all(package):
    for found in pkgutil.iter_modules(package.__path__, package.__name__ + "."):
        if found.name != "pragmatic_ddd.testing":
            module = importlib.import_module(found.name)
            if found.ispkg:
                import_all(module)


before = set(sys.modules)
import_all(importlib.import_module("pragmatic_ddd"))
print(*{name.partition(".")[0] for name in set(sys.modules) - before} - sys.stdlib_module_names)
