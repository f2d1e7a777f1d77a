"""Rule messages, their registries, and broken rules."""

import string
from collections.abc import Mapping
from typing import ClassVar

import attrs

from pragmatic_ddd.domain.names import coded_attributes, is_name
from pragmatic_ddd.errors import BrokenRuleError


@attrs.frozen
class MessageCode:
    """The message that is reported when a rule is broken.

    Callers and translations rely on the code, so the text can be reworded::

        MessageCode("shop.order.too-many-lines", "at most {limit} lines, not {count}")

    Attributes:
        code: Stable name, such as ``shop.order.too-many-lines``.
        template: The text, with named ``str.format`` placeholders.
        parameters: The placeholder names.

    Raises:
        TypeError: The code is not a valid name, or the template is not a string.
        ValueError: The template is blank, or a placeholder is not a plain name.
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
            TypeError: The parameters do not match the placeholders.
            ValueError: A value is incompatible with its format specification.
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
    names = [(name, spec or "") for _, name, spec, _ in fields if name is not None]
    for name, spec in names:
        # No attributes, items or nested fields: a template must not inspect its arguments.
        if not name.isidentifier() or "{" in spec:
            raise ValueError(
                f"invalid template {template!r} of {code}: placeholder {{{name}}} must be a "
                f"plain name, without attributes, indexes or nested fields"
            )
    return [name for name, _ in names]


def _copied(parameters: Mapping[str, object]) -> dict[str, object]:
    return dict(parameters)


@attrs.frozen
class BrokenRule:
    """A violation of a rule.

    Attributes:
        message: The rule's message.
        parameters: Values for the message's placeholders, by name.
        text: The text with the parameters filled in.

    Raises:
        TypeError: The parameters do not match the placeholders.
        ValueError: A value is incompatible with its format specification.
    """

    message: MessageCode
    parameters: Mapping[str, object] = attrs.field(factory=dict, converter=_copied, hash=False)
    text: str = attrs.field(init=False, eq=False, repr=False)

    @text.default
    def _format(self) -> str:
        if not isinstance(self.message, MessageCode):
            raise TypeError(f"message must be a MessageCode, got {self.message!r}")
        return self.message.text(self.parameters)

    @property
    def code(self) -> str:
        """The code of its message."""
        return self.message.code

    def error(self) -> BrokenRuleError:
        """Return the corresponding ``BrokenRuleError``."""
        return BrokenRuleError(self.code, self.text, self.parameters)


class BrokenRuleRegistry:
    """Base class for listing a model's rule messages.

    Declare the messages as class attributes::

        class OrderRules(BrokenRuleRegistry):
            NO_LINES = MessageCode("shop.order.no-lines", "an order has at least one line")

    A duplicate code raises ``TypeError`` when the class is defined.
    """

    _messages: ClassVar[Mapping[str, MessageCode]] = {}

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls._messages = coded_attributes(cls, MessageCode)

    @classmethod
    def messages(cls) -> tuple[MessageCode, ...]:
        """Return all messages in definition order, inherited ones first."""
        return tuple(cls._messages.values())

    @classmethod
    def find(cls, code: str) -> MessageCode | None:
        """Return the message with the given code, or ``None``."""
        return cls._messages.get(code)
