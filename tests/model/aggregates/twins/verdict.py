"""Compares the outcome on aggregates with the outcome on their twins."""

import collections


def is_under_rule(program, plain):
    return plain.error is None and plain.rows == program.intended_rows()


def find_fault(program, actual, plain, *, has_unit=True):
    """Return the first difference as ``kind: details``, or ``None``."""
    if actual.error is not None:
        return f"{type(actual.error).__name__}: {actual.error}"
    return (
        _compare_rows(actual.rows, plain.rows)
        or _compare_results(program.reads, actual.results, plain.results, has_unit=has_unit)
        or _compare_calls(actual.listener_calls, plain.listener_calls)
    )


def _compare_rows(actual, plain):
    for table in plain:
        for key in sorted(actual[table].keys() | plain[table].keys()):
            row = actual[table].get(key)
            plain_row = plain[table].get(key)
            if row != plain_row:
                return f"wrong row: {table} {key} is {row}, expected {plain_row}"
    return None


def _compare_results(reads, actual, plain, *, has_unit):
    if len(actual) != len(plain):
        return "retry: the command ran more than once"
    for read, result, plain_result in zip(reads, actual, plain, strict=True):
        if not has_unit and result == plain_result:
            continue  # exception 1 concerns only a unit of work
        if not read.allows(result, plain_result):
            return f"wrong result: {read.expression} is {result}, expected {plain_result}"
    return None


def _compare_calls(actual, plain):
    extra = collections.Counter(actual) - collections.Counter(plain)
    missing = collections.Counter(plain) - collections.Counter(actual)
    if extra or missing:
        return f"wrong listener calls: extra {list(extra)}, missing {list(missing)}"
    return None
