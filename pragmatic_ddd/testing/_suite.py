"""The base class of the contract suites, which keeps the former names of their tests working."""

import inspect
from importlib import resources

import attrs

_TABLE = resources.files("pragmatic_ddd.testing").joinpath("renamed_tests.txt").read_text("utf-8")
RENAMED_TESTS = [line.split() for line in _TABLE.splitlines() if line.startswith("test_")]
_OTHER_NAME = {name: other for pair in RENAMED_TESTS for name, other in (pair, pair[::-1])}


@attrs.frozen
class _Alias:
    """Resolves to a test method. It is not callable itself, so pytest does not collect it."""

    test: object

    def __get__(self, instance: object, owner: type) -> object:
        bind = getattr(self.test, "__get__", None)
        return bind(instance, owner) if bind else self.test


class ContractSuite:
    """Treats the former and the current name of a renamed test as one method.

    The first definition in the method resolution order runs, under the name that it uses. The
    other name becomes an alias of it, so that ``super()`` calls work with both names.
    """

    def __init_subclass__(cls, **kwargs: object) -> None:
        super().__init_subclass__(**kwargs)
        aliases: dict[str, _Alias] = {}
        for base in cls.__mro__:
            for name, test in vars(base).items():
                if name in _OTHER_NAME and name not in aliases and not isinstance(test, _Alias):
                    aliases.setdefault(_OTHER_NAME[name], _Alias(test))
        for name, alias in aliases.items():
            if name not in vars(cls) and inspect.getattr_static(cls, name, None) != alias:
                setattr(cls, name, alias)
