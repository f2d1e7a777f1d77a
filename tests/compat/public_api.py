"""Finds the public names of a source tree and compares their signatures with a snapshot.

The snapshot has one block for each object: its paths, then its members, indented. A path is an
import path, or a route such as ``pragmatic_ddd_app:Application->history->erase``, which stands for
the class of that result, whatever its name and module are.
"""

import importlib
import inspect
import itertools
import pkgutil
import re
from collections import defaultdict
from inspect import Parameter

from tests.compat.announcements import Break, argument_subject, mention_subject
from tests.compat.returned_types import constructor_attributes, is_of_the_library, returned_classes
from tests.compat.sample import LAST_RELEASE, RELEASED

SNAPSHOT = RELEASED / LAST_RELEASE / "public_api.txt"

_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_KEYWORD = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
_ABSTRACT = "abstract "
_CALL = "<call>"
_STEP = "->"
_INTERNALS = "internals"


def public_paths(root):
    """Return the import path of each name that an ``__all__`` lists."""
    paths = set()
    for folder in (root, root / "adapters"):
        for file in folder.glob("pragmatic_ddd*/**/*.py"):
            if re.search(r"^__all__ = ", file.read_text(encoding="utf-8"), re.MULTILINE):
                dotted = ".".join(file.relative_to(folder).with_suffix("").parts)
                module = dotted.removesuffix(".__init__")
                paths.update(f"{module}:{name}" for name in importlib.import_module(module).__all__)
    return paths


def new_blocks(root):
    """Return the blocks of the tree at ``root`` that the last release does not have."""
    released = set(read_blocks(SNAPSHOT))
    return [block for block in snapshot(public_paths(root)) if block not in released]


def snapshot(import_paths):
    """Return the blocks of the objects at these paths, and of their results."""
    paths_by_object = defaultdict(list)
    for path in sorted(import_paths):
        name = path.partition(":")[2]
        paths_by_object[name, id(pkgutil.resolve_name(path))].append(path)
    groups = list(paths_by_object.values())
    blocks = [_block(group, members(pkgutil.resolve_name(group[0]))) for group in groups]
    return blocks + sorted(_result_blocks([group[-1] for group in groups]))


def _result_blocks(named_paths):
    """Yield a block for each class that has no public name, but that callers receive."""
    routes = [(path, pkgutil.resolve_name(path)) for path in named_paths]
    seen = {id(value) for _, value in routes}
    # The list grows while it is walked, so each class gets its shortest route.
    for route, value in routes:
        for step, cls in _results(value):
            if id(cls) not in seen:
                seen.add(id(cls))
                longer_route = route + _STEP + step
                routes.append((longer_route, cls))
                # Callers do not construct these objects.
                lines = [line for line in members(cls) if not line.startswith(_CALL)]
                yield _block([longer_route], lines)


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
        module, _, name = import_path.partition(":")
        route = [name, *(step for step in steps if step != _CALL)]
        owner = ".".join(route)
        # A result goes with any member that leads to it.
        subjects = frozenset({module, *itertools.accumulate(route, "{}.{}".format)})
        try:
            values = [pkgutil.resolve_name(import_path)]
        except (ImportError, AttributeError) as error:
            yield Break(f"{path}: {error}", subjects)
            continue
        for step in steps:
            values = [cls for value in values for cls in _follow(value, step)]
        # A result type can name several classes, and the block describes one of them.
        candidates = [list(incompatibilities(lines, value, owner)) for value in values]
        missing = Break("was removed, or its type is not annotated", subjects)
        for change in min(candidates, key=len, default=[missing]):
            yield Break(f"{path}: {change.description}", change.subjects)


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
    yield from _attributes(value)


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


def incompatibilities(lines, value, owner):
    """Yield each change of ``value`` that breaks a program written against the snapshot lines."""
    new_abstract = set(value.__abstractmethods__ if inspect.isabstract(value) else ())
    # `dir` omits the methods and properties of an enumeration.
    present = {*dir(value), *(_member_names(value) if inspect.isclass(value) else ())}
    for line in lines:
        name, has_signature, parameters = line.removeprefix(_ABSTRACT).partition("(")
        if line.startswith(_ABSTRACT):
            new_abstract.discard(name)
        if name != _CALL and name not in present and name not in _attributes(value):
            yield Break(f"{name} was removed", frozenset({f"{owner}.{name}"}))
        elif has_signature:
            released = inspect.signature(eval(f"lambda {parameters[:-1]}: None"))
            if name == _CALL:
                yield from _changed_calls(released, value, [owner])
            else:
                yield from _changed_calls(released, getattr(value, name), [f"{owner}.{name}", name])
    for name in sorted(new_abstract):
        subjects = frozenset({mention_subject(f"{owner}.{name}")})
        yield Break(f"{name} is a new abstract method", subjects)


def _changed_calls(released, function, names):
    """Yield each removed argument, and any other change. ``names`` starts with the full name."""
    full_name = names[0]
    whole_call = frozenset({f"{full_name}(...)"})
    if not callable(function):
        yield Break(f"{full_name} is no longer callable", whole_call)
        return
    current = inspect.signature(function)
    kept = []
    for name, parameter in released.parameters.items():
        if name in current.parameters or parameter.kind not in _KEYWORD:
            kept.append(parameter)
        else:
            subjects = {argument_subject(owner, name) for owner in names}
            yield Break(f"{name}= of {full_name} was removed", whole_call | subjects)
    if not _accepts(current, released.replace(parameters=kept)):
        yield Break(f"{full_name}{_text_of(released)} became {_text_of(current)}", whole_call)


def _is_enum_or_alias(value):
    return hasattr(value, "__members__") or hasattr(value, "__origin__")


def _signature_text(function):
    try:
        return _text_of(inspect.signature(function))
    except TypeError, ValueError:
        return ""


def _text_of(signature):
    bare = [
        Parameter(
            parameter.name,
            parameter.kind,
            default=parameter.empty if parameter.default is parameter.empty else ...,
        )
        for parameter in signature.parameters.values()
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
