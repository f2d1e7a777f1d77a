"""Finds the public names of a source tree and compares their signatures with a snapshot.

The snapshot has one block for each object: its paths, then its members, indented. A path is an
import path, or a route such as ``pragmatic_ddd_app:Application->history->erase``, which stands for
the class of that result, whatever its name and module are.
"""

import importlib
import inspect
import pkgutil
from collections import defaultdict
from inspect import Parameter

from tests.compat.returned_types import constructor_attributes, is_of_the_library, returned_classes
from tests.compat.sample import RELEASED

# The modules whose `__all__` is a promise. "What is stable" in the manual lists the same ones.
_EXPORTING_MODULES = (
    "pragmatic_ddd/**/__init__.py",
    "pragmatic_ddd/errors.py",
    "pragmatic_ddd/testing/serializer.py",
    "adapters/*/__init__.py",
    "adapters/*/column_types/__init__.py",
    "adapters/pragmatic_ddd_pytest/broker_adapter.py",
    "adapters/pragmatic_ddd_sqlalchemy/errors.py",
    "adapters/pragmatic_ddd_sqlalchemy/migrations.py",
)
_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_ABSTRACT = "abstract "
_CALL = "<call>"
_STEP = "->"
_INTERNALS = "internals"
_OPERATIONS = "pragmatic_ddd_sqlalchemy.operations"


def public_paths(root, releases):
    """Return the import paths that an ``__all__`` lists, or that one of ``releases`` promised."""
    return {*_exported_paths(root), *_exported_operations(root), *_released_paths(releases)}


def new_blocks(root, releases):
    """Return the blocks of the tree at ``root`` that none of the earlier ``releases`` has."""
    known = set(_released_blocks(releases))
    return [block for block in snapshot(root, releases) if block not in known]


def snapshot(root, releases):
    """Return the blocks of the tree at ``root``, which must be the one that is imported."""
    paths = defaultdict(set)
    for path in {*_exported_paths(root), *_released_paths(releases)}:
        name = path.partition(":")[2]
        paths[name, id(pkgutil.resolve_name(path))].add(path)
    groups = sorted(map(sorted, paths.values()))
    blocks = [_block(group, members(pkgutil.resolve_name(group[0]))) for group in groups]
    return blocks + sorted(_reachable_blocks(root, [group[-1] for group in groups]))


def _reachable_blocks(root, named_paths):
    """Yield the blocks of constructors' attributes, of the operations, and of every result."""
    routes = [(path, pkgutil.resolve_name(path)) for path in named_paths]
    seen = {id(value) for _, value in routes}
    for path, value in routes:
        if attributes := _attributes(value):
            # Each block is checked alone, and an abstract method that it omits counts as new.
            abstract = [line for line in members(value) if line.startswith(_ABSTRACT)]
            yield _block([path], abstract + attributes)

    exported = _exported_operations(root)
    # The list grows while it is walked, so each class gets its shortest route.
    for route, value in routes:
        for step, cls in _results(value):
            if id(cls) not in seen:
                seen.add(id(cls))
                routes.append((route + _STEP + step, cls))
                # Callers receive these objects and do not construct them.
                lines = [line for line in members(cls) if not line.startswith(_CALL)]
                paths = [path for path, value in exported.items() if value is cls]
                yield _block([*paths, routes[-1][0]], lines + _attributes(cls))
    for path, value in exported.items():
        if id(value) not in seen:
            yield _block([path], [*members(value), *_attributes(value)])


def _exported_operations(root):
    if not (root / "adapters" / _OPERATIONS.replace(".", "/")).is_dir():
        return {}
    package = importlib.import_module(_OPERATIONS)
    return {f"{_OPERATIONS}:{name}": getattr(package, name) for name in package.__all__}


def _results(value):
    """Yield each step of a route that starts at ``value``, with a class that it leads to."""
    steps = [*_member_names(value), *_attributes(value)] if inspect.isclass(value) else [_CALL]
    for step in steps:
        for cls in sorted(_follow(value, step), key=lambda cls: cls.__name__):
            yield step, cls


def _follow(value, step):
    return returned_classes(value, None if step == _CALL else step)


def _block(paths, lines):
    return "\n    ".join([" ".join(paths), *lines])


def broken_promises(block):
    """Yield each way in which the imported tree breaks a block of a snapshot."""
    paths, *lines = block.split("\n    ")
    for path in paths.split():
        import_path, *steps = path.split(_STEP)
        try:
            values = [pkgutil.resolve_name(import_path)]
        except (ImportError, AttributeError) as error:
            yield f"{path}: {error}"
            continue
        for step in steps:
            values = [cls for value in values for cls in _follow(value, step)]
        # A result type can name several classes, and the block describes one of them.
        candidates = [list(incompatibilities(lines, value)) for value in values]
        problems = min(candidates, key=len, default=["was removed, or its type is not annotated"])
        yield from (f"{path}: {problem}" for problem in problems)


def read_blocks(file):
    return file.read_text().strip().split("\n\n")


def members(value):
    """Yield one snapshot line for the call signature, and one for each public member."""
    if callable(value) and not _is_enum_or_alias(value):
        yield _CALL + _signature_text(value)
    if not inspect.isclass(value):
        return
    abstract = set(getattr(value, "__abstractmethods__", ()))
    for name in _member_names(value):
        member = getattr(value, name, None)
        signature = _signature_text(member) if inspect.isroutine(member) else ""
        yield (_ABSTRACT if name in abstract else "") + name + signature


def _member_names(cls):
    # What the standard library contributes differs between Python versions.
    own = filter(is_of_the_library, cls.__mro__)
    names = {name for base in own for name in vars(base) if not name.startswith(("_", "test_"))}
    names.update(getattr(cls, "__abstractmethods__", ()), getattr(cls, "__members__", ()))
    return sorted(names - {_INTERNALS})


def _attributes(value):
    """Return the public attributes that an instance has and its class does not."""
    bases = value.__mro__ if inspect.isclass(value) else ()
    names = {name for base in bases for name in constructor_attributes(base)}
    return sorted(names - set(dir(value)) - {_INTERNALS})


def incompatibilities(lines, value):
    """Yield each change that breaks a program written against the snapshot ``lines``."""
    new_abstract = set(value.__abstractmethods__ if inspect.isabstract(value) else ())
    # `dir` omits the methods and properties of an enumeration.
    present = {*dir(value), *(_member_names(value) if inspect.isclass(value) else ())}
    for line in lines:
        name, has_signature, parameters = line.removeprefix(_ABSTRACT).partition("(")
        if line.startswith(_ABSTRACT):
            new_abstract.discard(name)
        if name != _CALL and name not in present and name not in _attributes(value):
            yield f"{name} was removed"
        elif has_signature:
            member = value if name == _CALL else getattr(value, name)
            released = inspect.signature(eval(f"lambda {parameters[:-1]}: None"))
            if not callable(member) or not _accepts(inspect.signature(member), released):
                yield f"{line} became {name}{_signature_text(member)}"
    yield from (f"{name} is a new abstract method" for name in sorted(new_abstract))


def _exported_paths(root):
    for pattern in _EXPORTING_MODULES:
        for file in root.glob(pattern):
            dotted = ".".join(file.relative_to(root).with_suffix("").parts)
            module = dotted.removeprefix("adapters.").removesuffix(".__init__")
            for name in getattr(importlib.import_module(module), "__all__", ()):
                yield f"{module}:{name}"


def _released_blocks(releases):
    for release in releases:
        yield from read_blocks(RELEASED / release / "public_api.txt")


def _released_paths(releases):
    """Yield the released import paths, except those that ``_reachable_blocks`` describes."""
    for block in _released_blocks(releases):
        paths = block.partition("\n")[0]
        if _STEP not in paths and not paths.startswith(f"{_OPERATIONS}:"):
            yield from paths.split()


def _is_enum_or_alias(value):
    return hasattr(value, "__members__") or hasattr(value, "__origin__")


def _signature_text(function):
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return ""
    bare = [
        Parameter(
            parameter.name,
            parameter.kind,
            default=parameter.empty if parameter.default is parameter.empty else ...,
        )
        for parameter in parameters
        if not (parameter.kind is Parameter.KEYWORD_ONLY and parameter.name.startswith("_"))
    ]
    return str(inspect.Signature(bare)).replace("=Ellipsis", "=...")


def _accepts(current, released):
    """Try the shortest and the longest released call, by position and by keyword."""
    named = [
        parameter for parameter in released.parameters.values() if parameter.kind not in _VARIADIC
    ]
    required = [parameter for parameter in named if parameter.default is parameter.empty]
    for given in (required, named):
        for kinds in (_POSITIONAL, _POSITIONAL[:1]):
            args = [parameter.name for parameter in given if parameter.kind in kinds]
            kwargs = {
                parameter.name: parameter.name for parameter in given if parameter.kind not in kinds
            }
            try:
                bound = current.bind(*args, **kwargs)
            except TypeError:
                return False
            if any(name != value for name, value in bound.arguments.items()):
                return False
    return True
