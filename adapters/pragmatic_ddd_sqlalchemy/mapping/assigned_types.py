"""The type of an attribute that has no annotation in the class body, read from its assignments."""

import ast
import enum
from collections.abc import Iterable, Iterator

import attrs

from pragmatic_ddd.domain.transient import mangled
from pragmatic_ddd_sqlalchemy.mapping.fields import FieldType, evaluated
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import (
    Method,
    methods_of,
    new_instances,
)

_Assignment = tuple[type, Method, ast.Assign | ast.AnnAssign]


def assigned_type(cls: type, name: str, known: Iterable[type]) -> FieldType:
    """Return the annotation in ``self.name: Money = ...``, or else the type of the values.

    The kind is ``object`` if the source does not show it, or if the values have different types.
    """
    assignments = list(_assignments(cls, name))
    for owner, _, node in assignments:
        if isinstance(node, ast.AnnAssign):
            return evaluated(owner, ast.unparse(node.annotation), known)
    values = [_type_of(node.value, owner, method, known) for owner, method, node in assignments]
    kinds = [value.kind for value in values if value.kind is not object]
    if not kinds or any(kind != kinds[0] for kind in kinds):
        return FieldType(object)
    return FieldType(kinds[0], is_optional=any(value.is_optional for value in values))


def _assignments(cls: type, name: str) -> Iterator[_Assignment]:
    for owner in cls.__mro__:
        for method, _ in methods_of(owner):
            variables = {"self", *new_instances(cls, method)}
            for node in ast.walk(method):
                match node:
                    case (
                        ast.Assign(targets=[ast.Attribute(value=ast.Name(id=variable), attr=found)])
                        | ast.AnnAssign(
                            target=ast.Attribute(value=ast.Name(id=variable), attr=found)
                        )
                    ) if variable in variables and mangled(owner, found) == name:
                        yield owner, method, node


def _type_of(
    value: ast.expr | None, owner: type, method: Method, known: Iterable[type]
) -> FieldType:
    """Recognize ``None``, an annotated parameter, a call of a class, and a member of an enum."""
    parameters = [*method.args.posonlyargs, *method.args.args, *method.args.kwonlyargs]
    annotations = {parameter.arg: parameter.annotation for parameter in parameters}
    match value:
        case ast.Constant(value=None):
            return FieldType(object, is_optional=True)
        case ast.Name(id=parameter) if (annotation := annotations.get(parameter)) is not None:
            return attrs.evolve(evaluated(owner, ast.unparse(annotation), known), error=None)
        case ast.Call(func=ast.Name(id=called)):
            kind = evaluated(owner, called, known).kind
            return FieldType(kind if isinstance(kind, type) else object)
        case ast.Attribute(value=ast.Name(id=holder)):
            kind = evaluated(owner, holder, known).kind
            return FieldType(kind if isinstance(kind, enum.EnumType) else object)
    return FieldType(object)
