"""Translates common cron dialects to the one that cronsim parses, and rejects mistakes."""

import re

_MACROS = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
# The number of values after which each field starts again.
_CYCLES = {"second": 60, "minute": 60, "hour": 24, "day": 31, "month": 12, "weekday": 7}
_WEEKDAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_MONTHS = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
_NUMBERS = {name: number for number, name in (*enumerate(_WEEKDAYS), *enumerate(_MONTHS, start=1))}
_RANGE_TO_SUNDAY = re.compile(r"\b(MON|TUE|WED|THU|FRI|SAT|[1-6])-(?:SUN|0)\b", re.IGNORECASE)


def expand(expression: str) -> str:
    """Return the form to store.

    It must not change, because a relay would take another text for an edited schedule.

    Raises:
        ValueError: It is invalid or ambiguous. The values of the fields are left to cronsim.
    """
    expression = expression.strip()
    if expression.startswith("@"):
        if expression.lower() not in _MACROS:
            raise ValueError(f"the supported macros are {', '.join(_MACROS)}")
        return _MACROS[expression.lower()]
    fields = _fields(expression)
    if "?" in expression:
        fields = _without_question_marks(fields)
    fields["weekday"] = _RANGE_TO_SUNDAY.sub(r"\1-7", fields["weekday"])
    for name, field in fields.items():
        _check_ranges(name, field)
        _check_steps(name, field)
    if fields["second"] == "0":
        del fields["second"]
    return " ".join(fields.values())


def split_fixed_second(expression: str) -> tuple[int, str]:
    """Return a single second and the other five fields; otherwise 0 and the whole expression."""
    second, *others = _fields(expression).values()
    if re.fullmatch("0*[0-5]?[0-9]", second):
        return int(second), " ".join(others)
    return 0, expression


def _fields(expression: str) -> dict[str, str]:
    """Return all six fields by name."""
    values = expression.split()
    if "?" in values and values[len(_CYCLES) :] == ["*"]:  # Quartz's optional year
        values.pop()
    if len(values) == len(_CYCLES) - 1:
        values.insert(0, "0")
    if len(values) != len(_CYCLES):
        raise ValueError("it needs five fields, or six that start with the second, and no year")
    return dict(zip(_CYCLES, values, strict=True))


def _without_question_marks(fields: dict[str, str]) -> dict[str, str]:
    fields = fields | {name: "*" for name in ("day", "weekday") if fields[name] == "?"}
    if any("?" in field for field in fields.values()):
        raise ValueError(
            "? can replace only the day or the weekday, and six fields start with the second"
        )
    if re.search("(?<!#)[0-9]", fields["weekday"]):
        raise ValueError(
            "with ?, a numeric weekday is ambiguous, because 1 is Sunday in Quartz and Monday "
            "in cron: use names such as MON-FRI, or replace ? with * and count Monday as 1"
        )
    return fields


def _check_ranges(name: str, field: str) -> None:
    for bounds in re.findall(r"(\w+)-(\w+)", field.upper()):
        start, end = (int(bound) if bound.isdecimal() else _NUMBERS.get(bound) for bound in bounds)
        if start is not None and end is not None and start > end:
            raise ValueError(
                f"the {name} range {'-'.join(bounds)} cannot wrap around: split it in two, as in "
                "22-23,0-2 for the hours 22-2"
            )


def _check_steps(name: str, field: str) -> None:
    cycle = _CYCLES[name]
    if any(int(step) > cycle for step in re.findall("/([0-9]+)", field)):
        raise ValueError(
            f"the step in {field!r} exceeds the {cycle} values of the {name} field, so it would "
            "tick more often than the step suggests: remove the step, or use a larger unit, as in "
            '"0 */2 * * *" for 120 minutes'
        )
