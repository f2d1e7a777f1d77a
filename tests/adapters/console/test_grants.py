"""Each action works for a database user who has only the grants that the manual lists."""

import datetime as dt
import re

from tests.adapters.app.runtime.own_work.test_grants import (
    database,
    engine_with,
    on_servers,
    own_mariadb,
)
from tests.adapters.sqlalchemy.operations.jobs.receipts import Receipts, SendReceipt
from tests.support.console_visitor import dead_letter, text_of, visitor_of
from tests.support.durable.service import GROUP
from tests.support.script import ROOT

__all__ = ["database", "engine_with", "own_mariadb"]

MAIL = f"subscriber=mail&consumer_group={GROUP}"


def documented_grants():
    manual = (ROOT / "docs/how-to/database-administration.md").read_text()
    privileges, tables = re.search(r"GRANT (SELECT[^;]*) ON ([^;]*) TO shop;", manual).groups()
    return dict.fromkeys(re.findall(r"\w+", tables), privileges)


@on_servers
def test_every_page_and_action_works_with_the_documented_grants(database, engine_with, request):
    receipts = Receipts(engine_with(documented_grants()))
    request.addfinalizer(receipts.app.store.close)
    done, *failed = (receipts.enqueue(SendReceipt(order_id=number)) for number in (1, -1, -2))
    receipts.work()
    for number in (2, 3, 4):
        receipts.enqueue(SendReceipt(order_id=number), after=dt.timedelta(hours=number))
    delayed = [timer.id for timer in receipts.app.timers.search().entries]
    for message_id in ("m1", "m2"):
        dead_letter(receipts.app.store, message_id)
    visitor = visitor_of(receipts.app)

    def act(path, label):
        result = visitor.submit(visitor.click(visitor.get(path), label), reason="obsolete")
        assert result.is_success, text_of(result)
        return text_of(result)

    for link in re.findall(r'<a href="([^"]*)"[^>]*><svg', visitor.get("/").text):
        page = visitor.get(link)
        assert (page.status_code, "may not read" in page.text) == (200, False), link
    assert "Replayed 1 event." in act(f"/subscriber/message?{MAIL}&id={failed[0]}", "Replay")
    assert "Skipped 1 event." in act(f"/subscriber/message?{MAIL}&id={failed[1]}", "Skip")
    assert "Replayed 1 dead letter." in act("/message?id=m1", "Replay")
    assert "Skipped 1 dead letter." in act("/message?id=m2", "Skip")
    assert "Enqueued this copy" in act(f"/message?id={done}", "Run again")
    assert "Cancelled the" in act(f"/message?id={delayed[0]}", "Cancel")
    assert "Cancelled the" in act(f"/timer?id={delayed[1]}", "Cancel")
    assert "is due now" in act(f"/timer?id={delayed[2]}", "Fire")
    assert [timer.id for timer in receipts.app.timers.search().entries] == delayed[2:]
    paused = visitor.submit(visitor.get(f"/subscriber?{MAIL}"))
    assert "Paused by an operator" in paused.text
    assert "Paused by an operator" not in visitor.submit(paused).text
    assert not receipts.app.subscribers.named("mail").is_paused_by_operator()
