"""A retry gets the same objects, so it does not run if an earlier attempt has used them up."""

import collections
import dataclasses
import io
import itertools
import os
import tempfile
from functools import partial, wraps
from unittest import mock

import attrs
import pydantic
import pytest
from starlette.datastructures import FormData, UploadFile
from werkzeug.datastructures import FileStorage, MultiDict

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import ConcurrencyError
from tests.adapters.app.execution.bank import deposit, sync_only
from tests.support.calls import count_calls

NOT_RETRIED = "was not retried, because its input has a used or changed"


@dataclasses.dataclass
class DataclassRequest:
    content: object


@attrs.frozen
class AttrsRequest:
    content: object


class PydanticRequest(pydantic.BaseModel, extra="allow"):
    content: object = None


@dataclasses.dataclass
class Prices:
    """A service whose state is not input."""

    asked: list = dataclasses.field(default_factory=list, init=False)
    _cache: dict = dataclasses.field(default_factory=dict)

    def look_up(self):
        self.asked.append(1)
        self._cache[len(self._cache)] = 1


class Mailer:
    def __init__(self):
        self.unsent = [1, 2]

    def close(self): ...


def with_one_conflict(use):
    attempts = itertools.count()

    def deposit_after_a_conflict(value, work: IUnitOfWork):
        use(value)
        deposit(1, work)
        if next(attempts) == 0:
            raise ConcurrencyError("of another transaction")

    return deposit_after_a_conflict


def assert_not_retried(bank, execute):
    with pytest.raises(ConcurrencyError, match=NOT_RETRIED):
        execute()
    assert bank.stored() == ([0, 0], 0)


@pytest.mark.parametrize(
    ("make_value", "use"),
    [
        (lambda: {"tags": ["tea"]}, lambda fields: fields.pop("tags", [])),
        (lambda: {"price": 1}, lambda fields: fields.update(price=fields["price"] * 100)),
        (lambda: {"old": 1}, lambda fields: fields.update(new=fields.pop("old", 0))),
        (lambda: [1, 2], list.reverse),
        (list, lambda results: results.append(1)),
        (lambda: {1}, set.clear),
        (lambda: collections.deque([1, 2]), collections.deque.popleft),
        (lambda: MultiDict({"tag": ["a", "b"]}), lambda form: form.setlistdefault("tag").pop()),
        (lambda: DataclassRequest(1), lambda request: setattr(request, "content", 2)),
        (lambda: iter([1]), list),
        (lambda: (line for line in "1"), list),
        (lambda: io.StringIO("1"), list),
        (lambda: io.BytesIO(b"1"), io.BytesIO.close),
        (lambda: io.TextIOWrapper(io.BytesIO(b"1\n2\n")), next),
        (lambda: UploadFile(io.BytesIO(b"1")), lambda upload: upload.file.read()),
        (lambda: FileStorage(io.BytesIO(b"1")), lambda upload: upload.read()),
        (
            lambda: FormData([("scan", UploadFile(io.BytesIO(b"1"))), ("scan", "none")]),
            lambda form: form.getlist("scan")[0].file.read(),
        ),
    ],
)
def test_a_command_that_has_used_up_its_value_is_not_retried(bank, make_value, use):
    assert_not_retried(bank, lambda: bank.execute(with_one_conflict(use), make_value()))


@sync_only
@pytest.mark.parametrize(
    "wrap",
    [
        DataclassRequest,
        AttrsRequest,
        lambda content: PydanticRequest(content=content),
        lambda content: PydanticRequest(undeclared=content),
        lambda content: {"rows": [(collections.deque([content]),)]},
    ],
)
@pytest.mark.parametrize("is_file", [False, True])
def test_it_is_found_at_any_depth(bank, wrap, is_file):
    content = UploadFile(io.BytesIO(b"1")) if is_file else [1, 2]
    use = content.file.read if is_file else content.pop

    assert_not_retried(
        bank, lambda: bank.execute(with_one_conflict(lambda _: use()), wrap(wrap(content)))
    )


@sync_only
def test_a_pipe_and_a_temporary_file_are_found(bank):
    reader, writer = os.pipe()
    os.close(writer)
    command = partial(with_one_conflict, lambda file: file.read())
    with os.fdopen(reader) as pipe, tempfile.NamedTemporaryFile() as temporary:
        temporary.write(b"1")
        temporary.seek(0)

        assert_not_retried(bank, lambda: bank.execute(command(), pipe))
        assert_not_retried(bank, lambda: bank.execute(command(), temporary))


def read_and_rewind(file):
    file.read()
    file.seek(0)


def with_cycle():
    fields = {"tags": []}
    fields["tags"].append(fields)
    return fields


class Settings(dict):
    __getattr__ = dict.__getitem__  # raises KeyError instead of AttributeError


@sync_only
@pytest.mark.parametrize(
    ("make_value", "use"),
    [
        (lambda: {"tags": ["tea"]}, lambda fields: dict(fields).pop("tags")),
        (lambda: [float("nan"), range(2), Settings()], list),
        (with_cycle, list),
        (itertools.count, next),
        (lambda: io.StringIO("1"), id),
        (lambda: io.StringIO("1"), read_and_rewind),
        (Prices, Prices.look_up),
        (Mailer, lambda mailer: mailer.unsent.pop()),
        (mock.MagicMock, lambda service: service.read()),
    ],
)
@pytest.mark.parametrize("is_held", [False, True])
def test_intact_input_and_services_do_not_prevent_a_retry(bank, make_value, use, is_held, caplog):
    command = with_one_conflict(use)

    if is_held:
        bank.app.execute(partial(command, make_value()))
    else:
        bank.app.execute(command, make_value())

    assert bank.stored() == ([1, 0], 1)
    assert not caplog.records


@sync_only
def test_a_file_that_is_only_written_does_not_prevent_a_retry(bank, tmp_path):
    with (tmp_path / "log.txt").open("w") as log:
        bank.execute(with_one_conflict(lambda file: file.write("attempt")), log)

    assert bank.stored() == ([1, 0], 1)


@sync_only
def test_a_first_attempt_gets_the_callers_own_objects(bank):
    results = []

    bank.execute(
        lambda value, _: value["results"].extend(value["rows"]),
        {"rows": iter([1]), "results": results},
    )

    assert results == [1]


def closure_with(command, value):
    def call_with_value(work: IUnitOfWork):
        command(value, work)

    return call_with_value


def default_with(command, value):
    def call_with_value(work: IUnitOfWork, value=value):
        command(value, work)

    return call_with_value


def keyword_default_with(command, value):
    def call_with_value(work: IUnitOfWork, *, value=value):
        command(value, work)

    return call_with_value


def decorated_with(command, value):
    function = closure_with(command, value)

    @wraps(function)
    def traced(*arguments, **keywords):
        return function(*arguments, **keywords)

    return traced


def hash_password(fields):
    fields["password"] = f"hash of {fields['password']}"


@sync_only
@pytest.mark.parametrize(
    "bind",
    [
        closure_with,
        partial,
        lambda *parts: partial(closure_with(*parts)),
        default_with,
        keyword_default_with,
        decorated_with,
    ],
)
@pytest.mark.parametrize(
    ("make_value", "use"),
    [
        (lambda: io.StringIO("1"), list),
        (lambda: [io.StringIO("1")], lambda files: files[0].read()),
        (lambda: iter([1]), list),
        (lambda: {"tags": ["tea"]}, lambda fields: fields.pop("tags", [])),
        (lambda: DataclassRequest([1, 2]), lambda request: request.content.pop()),
        (lambda: {"old": 1}, lambda fields: fields.update(new=fields.pop("old", 0))),
        (lambda: {"password": "secret"}, hash_password),
        (lambda: [{"password": "secret"}], lambda rows: hash_password(rows[0])),
        (lambda: PydanticRequest(content="a"), lambda body: setattr(body, "content", "b")),
    ],
)
def test_input_that_the_function_holds_is_found(bank, bind, make_value, use):
    command = bind(with_one_conflict(use), make_value())

    assert_not_retried(bank, lambda: bank.app.execute(command))


@sync_only
def test_a_closure_may_count_its_attempts_and_fill_a_cache(bank):
    calls = []
    cache = {"attempts": 0, "result": None, "name": "deposit"}

    def count(_value, work: IUnitOfWork):
        calls.append(1)
        cache["attempts"] += 1
        cache.update(result="done", rate="1.5")
        if len(calls) == 1:
            raise ConcurrencyError("of another transaction")
        return lambda: result  # assigned only after the command

    result = bank.app.execute(count, None)

    assert calls == [1, 1]
    assert cache == {"attempts": 2, "result": "done", "name": "deposit", "rate": "1.5"}


@sync_only
def test_the_size_of_a_flat_value_or_of_a_closure_adds_no_calls(bank):
    def calls_with(size):
        cache = {number: [number] for number in range(size)}

        def look_up(_numbers):
            return cache[0]

        return min(count_calls(bank.app.execute, look_up, list(range(size))) for _ in range(2))

    assert calls_with(10_000) < calls_with(200) + 100
