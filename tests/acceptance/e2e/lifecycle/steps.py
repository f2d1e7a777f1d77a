"""The changes, each as its guide describes it. A step begins and ends with running workers."""

import json
import time
from collections.abc import Callable

from tests.acceptance.e2e.lifecycle import audit
from tests.acceptance.e2e.lifecycle.commands import Command
from tests.acceptance.e2e.lifecycle.scenario import Scenario, url_of

_CAUGHT_UP_SECONDS = 10
_REMOVAL_WAIT_SECONDS = 30


def _roll_back(scenario: Scenario) -> None:
    """Deploy a release that adds a subscriber and an event type, and withdraw it."""
    deployment = scenario.deployment
    ledger = deployment.release.ledger_name
    with scenario.traffic.running():
        scenario.accumulate_work()
        scenario.change_release(has_loyalty=True)
        deployment.follow(Command.DOCTOR)
        deployment.start()
        handled = "durable_delivery WHERE subscriber = 'loyalty' AND status = 'DONE'"
        deployment.wait(lambda: audit.count(scenario.engine, handled), "the new subscriber")

        scenario.change_release(has_loyalty=False)
        _expect_advice(
            scenario, "remove loyalty", f"remove {ledger}", "--event-type shop.order.viewed"
        )
        deployment.start()
        time.sleep(_REMOVAL_WAIT_SECONDS)
        scenario.record_work_in_flight()
        deployment.follow(Command.REMOVE, {"packing": "loyalty"})

        # Without the dead letter, only the withdrawn event type can fail the check.
        scenario.repair()
        deployment.execute("pragmatic-ddd", "status", "--check", exit_code=1)
        names = {"mail": ledger, "shop.order.cancelled": "shop.order.viewed"}
        deployment.follow(Command.REMOVE_EVENT_TYPE, names)


def _rename_subscriber(scenario: Scenario) -> None:
    names = {"warehouse": scenario.deployment.release.ledger_name, "packing": "accounting"}
    scenario.change_release(ledger_name=names["packing"])
    _rename(scenario, names)


def _rename_saga(scenario: Scenario) -> None:
    names = {"warehouse": scenario.deployment.release.saga_name, "packing": "shop.purchase"}
    scenario.change_release(saga_name=names["packing"])
    _rename(scenario, names)


def _rename(scenario: Scenario, names: dict[str, str]) -> None:
    with scenario.traffic.running():
        scenario.accumulate_work()
        _expect_advice(scenario, f"subscribers rename {names['warehouse']}")
        scenario.deployment.follow(Command.PREVIEW_RENAME, names)
    _stop(scenario)
    scenario.deployment.follow(Command.RENAME, names)
    _start_and_resend(scenario)


def _add_broker(scenario: Scenario) -> None:
    """The group on the broker differs from the service's name, so the stored work must move."""
    scenario.change_release(topic=scenario.topic)
    with scenario.traffic.running():
        scenario.accumulate_work()
        scenario.deployment.follow(Command.CREATE_TOPICS)
        _expect_advice(scenario, "move-outbox")
    _stop(scenario)
    scenario.deployment.follow(Command.MOVE)
    _start_and_resend(scenario)


def _restore(scenario: Scenario) -> None:
    """Go back to a backup with unfinished work, while the producer keeps running."""
    deployment = scenario.deployment
    traffic = scenario.traffic
    dump = str(scenario.folder / "backup.dump")
    scenario.move_traffic_upstream()
    with traffic.running():
        scenario.accumulate_work()
        scenario.start_short_checkout(outcome="overdue")
        # It is paid in time but after the backup, so the restored timeout is overdue.
        key = scenario.start_short_checkout(outcome="paid")
        deployment.execute("pg_dump", "-Fc", "-f", dump, url_of(scenario.engine, "postgresql"))
        traffic.pay(key)
        scenario.repair()
        deployment.wait(lambda: not audit.work_in_flight(scenario.engine)["sagas"], "the sagas")
        deployment.stop()

        scenario.engine = scenario.create_database()
        scenario.change_release(database_url=url_of(scenario.engine))
        names = {
            "billing_restored": url_of(scenario.engine, "postgresql"),
            "billing.dump": dump,
            "SAGA": deployment.release.saga_name,
        }
        deployment.follow(Command.RESTORE, names)
        deployment.follow(Command.ANALYZE, names)
        scenario.record_work_in_flight()
        deployment.follow(Command.DOCTOR)
        deployment.follow(Command.RUN_WITHOUT_SAGA, names)
        deployment.wait(lambda: _has_caught_up(scenario), "the group to catch up")
        deployment.start()
        scenario.repair()


def _stop(scenario: Scenario) -> None:
    """Stop the workers before the last requests, whose events therefore stay in the outbox."""
    scenario.start_short_checkout(outcome="overdue")
    scenario.deployment.stop()
    scenario.traffic.change_each_order()
    scenario.record_work_in_flight()


def _start_and_resend(scenario: Scenario) -> None:
    """Resent events are applied twice unless the deduplication history has moved."""
    scenario.deployment.start()
    with scenario.traffic.running():
        scenario.deployment.execute("pragmatic-ddd", "resend", "--since", "1h")
        scenario.repair()


def _expect_advice(scenario: Scenario, *commands: str) -> None:
    """Check that ``doctor`` names the commands that the next release needs."""
    words = *Command.DOCTOR.words({}), "--strict", "--json"
    report = json.loads(scenario.deployment.execute(*words, exit_code=1))
    for command in commands:
        if not any(command in finding["fix"] for finding in report["findings"]):
            scenario.deployment.problems.append(f"doctor did not advise `{command}`")


def _has_caught_up(scenario: Scenario) -> bool:
    """Under traffic, the lag includes the last few seconds, whose offsets are not yet committed."""
    report = json.loads(scenario.deployment.execute(*Command.DOCTOR.words({}), "--json"))
    return all((lag["oldest_seconds"] or 0) < _CAUGHT_UP_SECONDS for lag in report["consumer_lag"])


STEPS: dict[str, Callable[[Scenario], None]] = {
    "roll_back": _roll_back,
    "rename_subscriber": _rename_subscriber,
    "rename_saga": _rename_saga,
    "add_broker": _add_broker,
    "restore": _restore,
}
