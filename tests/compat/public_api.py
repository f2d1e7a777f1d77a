"""Finds the public names of a source tree and compares their signatures with a snapshot.

The snapshot has one block for each object: its import paths, then its members, indented.
"""

import importlib
import inspect
import pkgutil
import re
from collections import defaultdict
from inspect import Parameter

_IMPORT = re.compile(r"from (?P<module>pragmatic_ddd[\w.]*) import (?P<names>\([^)]*\)|.*)")
_TABLE_ROW = re.compile(r"\|(?P<names>[^|\n]*)\| `(?P<module>pragmatic_ddd[\w.]*)` \|")
_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_ABSTRACT = "abstract "
_CALL = "<call>"


def snapshot(root):
    """Return the blocks of the tree at ``root``, which must be the one that is imported."""
    paths = defaultdict(set)
    for module, name in _candidates(root):
        value = getattr(importlib.import_module(module), name, None)
        if value is None:
            continue
        for home in (module, getattr(value, "__module__", module)):
            if home.startswith("pragmatic_ddd") and hasattr(importlib.import_module(home), name):
                paths[name, id(value)].add(f"{home}:{name}")
    return [
        "\n    ".join([" ".join(group), *members(pkgutil.resolve_name(group[0]))])
        for group in sorted(map(sorted, paths.values()))
    ]


def read_blocks(file):
    return file.read_text().strip().split("\n\n")


def members(value):
    """Yield one snapshot line for the call signature, and one for each public member."""
    if callable(value) and not _is_enum_or_alias(value):
        yield _CALL + _signature_text(value)
    if not inspect.isclass(value):
        return
    # What the standard library contributes differs between Python versions.
    own = [base for base in value.__mro__ if base.__module__.startswith(("pragmatic_ddd", "tests"))]
    names = {name for base in own for name in vars(base) if not name.startswith(("_", "test_"))}
    abstract = set(getattr(value, "__abstractmethods__", ()))
    for name in sorted(names | abstract | set(getattr(value, "__members__", ()))):
        member = getattr(value, name, None)
        signature = _signature_text(member) if inspect.isroutine(member) else ""
        yield (_ABSTRACT if name in abstract else "") + name + signature


def incompatibilities(lines, value):
    """Yield each change that breaks a program written against the snapshot ``lines``."""
    new_abstract = set(value.__abstractmethods__ if inspect.isabstract(value) else ())
    for line in lines:
        name, has_signature, parameters = line.removeprefix(_ABSTRACT).partition("(")
        if line.startswith(_ABSTRACT):
            new_abstract.discard(name)
        if name != _CALL and name not in dir(value):
            yield f"{name} was removed"
        elif has_signature:
            member = value if name == _CALL else getattr(value, name)
            released = inspect.signature(eval(f"lambda {parameters[:-1]}: None"))
            if not callable(member) or not _accepts(inspect.signature(member), released):
                yield f"{line} became {name}{_signature_text(member)}"
    yield from (f"{name} is a new abstract method" for name in sorted(new_abstract))


def _candidates(root):
    for base, pattern in [
        (root, "pragmatic_ddd/**/__init__.py"),
        (root / "adapters", "*/__init__.py"),
        (root / "adapters", "*/column_types/__init__.py"),
    ]:
        for path in base.glob(pattern):
            package = importlib.import_module(".".join(path.parent.relative_to(base).parts))
            for name in getattr(package, "__all__", ()):
                yield package.__name__, name
    for path in root.glob("pragmatic_ddd/testing/*.py"):
        for name in re.findall(r"(?m)^class (\w+Contract)\b", path.read_text()):
            yield f"pragmatic_ddd.testing.{path.stem}", name
    for pattern in ("README.md", "docs/**/*.md", "examples/**/*.py"):
        text = "\n".join(path.read_text() for path in root.glob(pattern))
        for mention, word in [(_IMPORT, r"\w+"), (_TABLE_ROW, r"`(\w+)")]:
            for found in mention.finditer(text):
                yield from ((found["module"], name) for name in re.findall(word, found["names"]))


def _is_enum_or_alias(value):
    return hasattr(value, "__members__") or hasattr(value, "__origin__")


def _signature_text(function):
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return ""
    bare = [
        Parameter(each.name, each.kind, default=each.empty if each.default is each.empty else ...)
        for each in parameters
    ]
    return str(inspect.Signature(bare)).replace("=Ellipsis", "=...")


def _accepts(current, released):
    """Try the shortest and the longest released call, by position and by keyword."""
    named = [each for each in released.parameters.values() if each.kind not in _VARIADIC]
    required = [each for each in named if each.default is each.empty]
    for given in (required, named):
        for kinds in (_POSITIONAL, _POSITIONAL[:1]):
            args = [each.name for each in given if each.kind in kinds]
            kwargs = {each.name: each.name for each in given if each.kind not in kinds}
            try:
                bound = current.bind(*args, **kwargs)
            except TypeError:
                return False
            if any(name != value for name, value in bound.arguments.items()):
                return False
    return True
