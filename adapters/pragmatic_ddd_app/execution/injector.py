"""Provides the arguments of a command that follow its values."""

import typing
from collections.abc import Mapping

import attrs
import punq

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app.execution.values import ValueParameters, is_plain_type
from pragmatic_ddd_app.host_container import GetService
from pragmatic_ddd_app.injection import Injector, Parameter, Source
from pragmatic_ddd_app.middleware import Run


@attrs.frozen(kw_only=True)
class CommandInjector(Injector):
    """Provides what a handler gets, except ``MessageContext``. ``subscriber`` names the command.

    Attributes:
        values: What the caller has passed for the first parameters.
    """

    values: tuple[object, ...]

    def call_command(
        self, provided: Mapping[Source, object], run: Run, get_service: GetService | None
    ) -> object:
        """Call the function, or raise ``ConfigurationError`` if a service cannot be provided."""
        try:
            arguments, keywords = self._arguments(None, provided, run, get_service)
        except Exception as error:
            if get_service is not None:
                self._note_missing_values(error)
            elif isinstance(error, punq.MissingDependencyError):
                # The service has passed its check with the values of a handler. Find the parameter.
                self.sources(None, provided)
            raise
        for parameter, argument in zip(self.parameters, arguments, strict=False):
            if get_service is None and type(argument) is list and not argument:
                self._reject_omitted_list(parameter)
        return self.handler(*self.values, *arguments, **keywords)

    def _reject_omitted_list(self, parameter: Parameter) -> None:
        """Reject an omitted ``list[int]``, which punq resolves to all registered integers."""
        if any(map(is_plain_type, typing.get_args(parameter.annotation))):
            raise self._value_parameters().error()

    def _note_missing_values(self, error: Exception) -> None:
        """Keep the error of the user's container, whose class the caller may expect."""
        expected = self._value_parameters()
        if missing := expected.missing():
            error.add_note(f"if {missing[0]!r} is not a service, {expected.fix()}")

    def _error(self, parameter: Parameter, problem: str) -> Exception:
        expected = self._value_parameters()
        if parameter.name in expected.missing():
            if is_plain_type(parameter.annotation):
                return expected.error()
            problem = f"has no value: {expected.fix()}. If it is a service, it {problem}"
        where = f"command {self.subscriber!r}: parameter {parameter.name!r}"
        return ConfigurationError([f"{where} {problem}"])

    def _value_parameters(self) -> ValueParameters:
        return ValueParameters(self.subscriber, self.handler, len(self.values))
