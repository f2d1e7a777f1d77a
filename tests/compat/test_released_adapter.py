"""The adapter that 1.0.0rc1 told users to copy still works, although it uses underscore names."""

import re
from pathlib import Path

from pragmatic_ddd.application.events import BrokerEventManager
from tests.support import released_adapter
from tests.support.script import ROOT

_STABLE = {"_send", "_connect", "_disconnect", "_checked_topic", "_consumer_group", "_consumption"}


def test_it_delivers_a_job_to_a_durable_subscriber(tmp_path, capsys, caplog):
    released_adapter.main(tmp_path)

    assert capsys.readouterr().out == "packing order-1\n"
    assert [record.message for record in caplog.records if record.levelname != "INFO"] == []


def test_the_manual_promises_each_underscore_name_that_it_uses():
    source = Path(released_adapter.__file__).read_text(encoding="utf-8")
    page = (ROOT / "docs/reference/compatibility.md").read_text(encoding="utf-8")

    assert set(re.findall(r"(?:def |self\.)(_[a-z]\w*)", source)) == _STABLE
    for name in _STABLE:
        assert hasattr(BrokerEventManager, name)
        assert f"`{name}`" in page
