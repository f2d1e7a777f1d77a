"""Keeps secrets out of the errors that the library logs, stores and prints.

The errors themselves are not changed, because the application's code may still read them.
"""

import functools
import re
from collections.abc import Iterator, Mapping

from pragmatic_ddd._secret_text import MASK, without_literals, without_secrets

# A shorter parameter could also be a word of the message, or an error's number.
_MIN_PARAMETER_LENGTH = 6


def redacted_error(error: BaseException) -> BaseException:
    """Return an error that can be logged or reported without database values or passwords.

    The messages of the error, its causes, its notes and the members of a group lose the parameters
    of SQL statements, the values that the database quotes, and the passwords and tokens in URLs.
    The statement and the names of tables and constraints stay.

    Returns:
        The error itself if it has nothing to hide. Otherwise, a copy with the same traceback and
        class name. The copy is not an instance of that class, and has none of its attributes.
    """
    errors = list(linked_errors(error))
    masked = _masked_driver_messages(errors)
    texts = [text for linked in errors for text in (_message(linked), *_notes(linked))]
    if all(_redacted(text, masked) == text for text in texts):
        return error
    copies = _copies(errors, masked)
    for linked in errors:
        copy = copies[id(linked)]
        if linked.__cause__ is not None:
            copy.__cause__ = copies[id(linked.__cause__)]
        if linked.__context__ is not None:
            copy.__context__ = copies[id(linked.__context__)]
        copy.__suppress_context__ = linked.__suppress_context__
    return copies[id(error)]


def redacted_text(text: str, error: BaseException) -> str:
    """Mask the secrets in a text that quotes this error, or one that is linked to it."""
    return _redacted(text, _masked_driver_messages(list(linked_errors(error))))


def linked_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, and all that are chained to it or grouped in it."""
    seen: set[int] = set()
    pending: list[BaseException | None] = [error]
    while pending:
        current = pending.pop()
        if current is None or id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        pending += [current.__cause__, current.__context__]
        if isinstance(current, BaseExceptionGroup):
            pending += current.exceptions


def _redacted(text: str, masked: Mapping[str, str]) -> str:
    for message, replacement in masked.items():
        text = text.replace(message, replacement)
    return without_secrets(text)


def _masked_driver_messages(errors: list[BaseException]) -> dict[str, str]:
    """Map the message behind each failed statement to one without the statement's parameters.

    This covers the messages that no pattern knows: a trigger's, a column type's, or a translation.
    """
    masked: dict[str, str] = {}
    for error in errors:
        # The attributes of SQLAlchemy's ``StatementError``, which the core cannot import.
        original = vars(error).get("orig")
        if not isinstance(original, BaseException):
            continue
        parameters = _parameter_texts(vars(error).get("params"))
        for cause in _causes(original):
            message = _message(cause)
            masked[message] = _without(parameters, without_secrets(message))
            # A column type has rejected a value, which ``params`` lacks if it is in an expression.
            if isinstance(cause, ValueError | LookupError):
                masked[message] = without_literals(masked[message])
    # A message may contain that of its cause, so the longer one must be replaced first.
    return {message: masked[message] for message in sorted(masked, key=len, reverse=True)}


def _causes(error: BaseException) -> list[BaseException]:
    """Return the error and its causes. An async driver's own error is behind SQLAlchemy's."""
    causes = {id(error): error}
    while error.__cause__ is not None and id(error.__cause__) not in causes:
        error = error.__cause__
        causes[id(error)] = error
    return list(causes.values())


def _parameter_texts(parameters: object) -> set[str]:
    """Return the strings and numbers in the parameters of one or many rows."""
    texts: set[str] = set()
    seen: set[int] = set()  # a JSON value that contains itself is a reason for the error
    pending = [parameters]
    while pending:
        value = pending.pop()
        if isinstance(value, str | int | float | bytes):
            texts.add(repr(value)[2:-1] if isinstance(value, bytes) else _as_text(value))
        elif isinstance(value, Mapping | list | tuple) and id(value) not in seen:
            seen.add(id(value))
            pending += value.values() if isinstance(value, Mapping) else value
    return {text for text in texts if len(text) >= _MIN_PARAMETER_LENGTH}


def _without(parameters: set[str], message: str) -> str:
    quoted = [parameter for parameter in parameters if parameter in message]
    for parameter in sorted(quoted, key=len, reverse=True):
        # Only as a whole word, so that the value "orders" leaves the name "orders_pkey".
        message = re.sub(rf"(?<!\w){re.escape(parameter)}(?!\w)", MASK, message)
    return message


def _copies(errors: list[BaseException], masked: Mapping[str, str]) -> dict[int, BaseException]:
    """Map the id of each error to its copy. Groups may be nested too deeply for recursion."""
    copies: dict[int, BaseException] = {}
    pending = errors.copy()
    while pending:
        error = pending.pop()
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        if uncopied := [member for member in members if id(member) not in copies]:
            pending += [error, *uncopied]
        elif id(error) not in copies:
            copies[id(error)] = _copy(error, masked, [copies[id(member)] for member in members])
    return copies


def _copy(
    error: BaseException, masked: Mapping[str, str], members: list[BaseException]
) -> BaseException:
    """Return the redacted copy of one error, without its causes. Only a group has members."""
    message = _redacted(_message(error), masked)
    kind = type(error)
    copy_class = _class_named(kind.__module__, kind.__qualname__, is_group=bool(members))
    copy = copy_class(message, members) if members else copy_class(message)
    copy.__traceback__ = error.__traceback__
    for note in _notes(error):
        copy.add_note(_redacted(note, masked))
    return copy


@functools.cache
def _class_named(module: str, qualified_name: str, *, is_group: bool) -> type[Exception]:
    """Return a class that tracebacks and error trackers show like the original one.

    A subclass would inherit the original's ``__str__`` and attributes, which trackers also read.
    """
    base = ExceptionGroup if is_group else Exception
    name = qualified_name.rpartition(".")[2]
    return type(name, (base,), {"__module__": module, "__qualname__": qualified_name})


def _message(error: BaseException) -> str:
    return error.message if isinstance(error, BaseExceptionGroup) else _as_text(error)


def _notes(error: BaseException) -> list[str]:
    notes = vars(error).get("__notes__")
    return [_as_text(note) for note in notes] if isinstance(notes, list | tuple) else []


def _as_text(value: object) -> str:
    try:
        return str(value)
    except Exception as failure:  # noqa: BLE001  # a broken __str__ must not prevent the report
        return f"<its __str__ raised {type(failure).__name__}>"
