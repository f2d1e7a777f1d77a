"""Paths: where in an event something was refused, such as ``lines[2].price``."""

from cattrs import ClassValidationError

from pragmatic_ddd_orjson.hooks import Entries, Tagged, UnfitError


def first_refusal(written: object) -> UnfitError | None:
    """Return the error of the first value that cannot be written; None if there is none."""
    try:
        return _refusal(written)
    except RecursionError:
        return None


def first_failure(error: ClassValidationError) -> Exception:
    """Return the error of the first field that cattrs could not read, or of the constructor."""
    of_fields, of_constructor = error.group_exceptions()
    failure = of_fields[0][0] if of_fields else of_constructor[0]
    segment = f".{of_fields[0][1].name}" if of_fields else ""
    if isinstance(failure, RecursionError | MemoryError):
        return failure
    if isinstance(failure, UnfitError):
        failure.__notes__ = []  # or cattrs would report this field for the enclosing class too
        return failure.at(segment)
    if isinstance(failure, KeyError) and of_fields:
        return UnfitError("is missing", segment)
    rejected = UnfitError(
        f"its class refuses the values: {failure}",
        segment,
        redacted=f"{error.cl.__name__} rejected the values with {type(failure).__name__}",
    )
    rejected.__cause__ = failure
    return rejected


def _refusal(written: object) -> UnfitError | None:
    if isinstance(written, str):
        return _invalid_text(written)
    if isinstance(written, list):
        for index, item in enumerate(written):
            if error := _refusal(item):
                return error.at(f"[{index}]")
    elif isinstance(written, dict):
        return _refusal_in_object(written)
    return written if isinstance(written, UnfitError) else None


def _refusal_in_object(written: dict[str, object]) -> UnfitError | None:
    for index, (key, item) in enumerate(written.items()):
        if error := _refusal(key) or _refusal(item):
            if isinstance(written, Entries):
                return error.at_key(written.keys_before[index])
            return error if isinstance(written, Tagged) else error.at(f".{key}")
    return None


def _invalid_text(text: str) -> UnfitError | None:
    try:
        text.encode()
    except UnicodeEncodeError:
        problem = "has half of a surrogate pair"
        return UnfitError(f"{text[:60]!a:.60} {problem}", redacted=f"the text {problem}")
    return None
