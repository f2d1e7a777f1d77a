"""Broken rules: which message, with which parameters; and the registries that list messages.

class OrderRules(BrokenRuleRegistry):
    NO_LINES = MessageCode("shop.order.no-lines", "an order has at least one line")
    TOO_MANY = MessageCode("shop.order.too-many-lines", "at most {limit} lines, not {count}")

Messages of rules: a stable code, and a text with named parameters.

    MessageCode("shop.order.too-many-lines", "at most {limit} lines, not {count}")

The code is what callers and translations rely on; the text may be reworded.
"""

import string
from collections.abc import Mapping
from typing import ClassVar

import attrs

from pragmatic_ddd.domain.names import coded_attributes, is_name
from pragmatic_ddd.errors import BrokenRuleError


@attrs.frozen
class MessageCode:
    """A message that a rule gives when it is broken.

    Attributes:
        code: Stable name, such as ``shop.order.too-many-lines``.
        template: The text, with parameters in braces as ``str.format`` has them, by name only.
        parameters: The names of these parameters.

    Raises:
        TypeError: The code is no name, or the template no text.
        ValueError: The template is blank, or has braces that are no plain name.
    """

    code: str = attrs.field(validator=is_name)
    template: str
    parameters: frozenset[str] = attrs.field(init=False, eq=False, repr=False)

    @parameters.default
    def _names(self) -> frozenset[str]:
        if not isinstance(self.template, str):
            raise TypeError(f"template of {self.code} must be a string, got {self.template!r}")
        if not self.template.strip():
            raise ValueError(f"template of {self.code} must not be blank")
        return frozenset(_parameters_of(self.template, self.code))

    def text(self, parameters: Mapping[str, object]) -> str:
        """Return the text with its parameters filled in.

        Raises:
            TypeError: There are other parameters than the template names.
            ValueError: One does not fit its place, as a word where digits are asked for.
        """
        if parameters.keys() != self.parameters:
            raise TypeError(
                f"{self.code} expects the parameters {sorted(self.parameters)}, "
                f"got {sorted(parameters)}"
            )
        try:
            return self.template.format_map(parameters)
        except (TypeError, ValueError) as error:
            raise ValueError(
                f"cannot format template {self.template!r} of {self.code}: {error}"
            ) from error


def _parameters_of(template: str, code: str) -> list[str]:
    try:
        fields = list(string.Formatter().parse(template))
    except ValueError as error:
        raise ValueError(f"invalid template {template!r} of {code}: {error}") from error
    names = [(name, layout or "") for _, name, layout, _ in fields if name is not None]
    for name, layout in names:
        # No attributes, items or nested fields: a text must not reach into what it is given.
        if not name.isidentifier() or "{" in layout:
            raise ValueError(
                f"invalid template {template!r} of {code}: placeholder {{{name}}} must be a "
                f"plain name, without attributes, indexes or nested fields"
            )
    return [name for name, _ in names]


def _copied(parameters: Mapping[str, object]) -> dict[str, object]:
    return dict(parameters)


@attrs.frozen
class BrokenRule:
    """A rule that does not hold.

    Attributes:
        message: What the rule says.
        parameters: What its text is about here, by name.
        text: The text with the parameters filled in.

    Raises:
        TypeError: The message has other parameters.
        ValueError: A parameter does not fit its place in the text.
    """

    message: MessageCode
    parameters: Mapping[str, object] = attrs.field(factory=dict, converter=_copied, hash=False)
    text: str = attrs.field(init=False, eq=False, repr=False)

    @text.default
    def _filled_in(self) -> str:
        if not isinstance(self.message, MessageCode):
            raise TypeError(f"message must be a MessageCode, got {self.message!r}")
        return self.message.text(self.parameters)

    @property
    def code(self) -> str:
        """The code of its message."""
        return self.message.code

    def error(self) -> BrokenRuleError:
        """Return the error that says so."""
        return BrokenRuleError(self.code, self.text, self.parameters)


class BrokenRuleRegistry:
    """The messages of a model, as attributes of a subclass.

    A code that is there twice is refused when the class is made, with a ``TypeError``.
    """

    _messages: ClassVar[Mapping[str, MessageCode]] = {}

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls._messages = coded_attributes(cls, MessageCode)

    @classmethod
    def messages(cls) -> tuple[MessageCode, ...]:
        """Return all messages, in order; those of the bases first."""
        return tuple(cls._messages.values())

    @classmethod
    def find(cls, code: str) -> MessageCode | None:
        """Return the message with that code, or ``None`` where there is none."""
        return cls._messages.get(code)
