"""Only the instrumentation package changes SQLAlchemy.

The import rules cannot tell, because ``sa.event`` needs no import of its own. Patches are
recognized by the usual names of SQLAlchemy's objects, and by the comment that mypy needs for them.
"""

import re

import pytest

from tests.support.script import ROOT

_PACKAGE = ROOT / "adapters/pragmatic_ddd_sqlalchemy/instrumentation"
_OWNER = r"[\w.]*(?:Session|session|session_class|dialect|pool)"
_LISTENER = r"\b(?:sa|sqlalchemy)\.event\b(?!\.contains)|^\s*@?event\.(?:listen|remove)"
_PATCHES = (
    r"ignore\[[^]]*method-assign",
    rf"(?:setattr|patch\.object)\(\s*{_OWNER},",
    # A constant as the key names an attribute of our own.
    rf"vars\({_OWNER}\)(?:\.update|\[(?!_[A-Z])[^]]*\] = )",
    rf"[=,] vars\({_OWNER}\)$",
    r"\.(?:__class__|class_|sync_session_class|execution_ctx_cls|statement_compiler) = ",
)
_CHANGE = re.compile("|".join([_LISTENER, *_PATCHES]), re.MULTILINE)


def test_no_other_module_adds_a_listener_or_replaces_a_method():
    changes = {}
    for path in (ROOT / "adapters").rglob("*.py"):
        source = path.read_text()
        may_change = "sqlalchemy" in source and _PACKAGE not in path.parents
        if may_change and (found := _CHANGE.findall(source)):
            changes[path.relative_to(ROOT).as_posix()] = set(found)

    in_tests_only = changes.pop("adapters/pragmatic_ddd_pytest/joining.py")
    assert in_tests_only == {"patch.object(Session,", 'vars(session)["get_bind"] = '}
    assert not changes, "use the functions of pragmatic_ddd_sqlalchemy.instrumentation"


@pytest.mark.parametrize(
    "source",
    [
        'sa.event.listen(Session, "after_begin", note)',
        '@event.listens_for(Mapper, "mapper_configured")',
        "from sqlalchemy.event import listen",
        "dialect.do_commit = guarded  # type: ignore[method-assign]",
        "setattr(Session, name, wrapper)",
        "vars(engine.pool).update(connect=gated)",
        'vars(dialect)["do_execute"] = execute',
        "attributes = vars(session)",
        "session.__class__ = subclass",
    ],
)
def test_a_direct_change_is_recognized(source):
    assert _CHANGE.search(source)
