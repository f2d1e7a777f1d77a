"""The commands and the console's pages that are measured, in their order.

A name in braces stands for an id of ``Deployment``. For a page with ``POST``, its form is sent.
"""

_BILLING = "consumer_group=shop&subscriber=billing"

_BACKLOG_VIEWS = [
    "status",
    "list --status failed",
    "list --status pending",
    "list --subscriber reviews --status pending",
    "GET /",
    "GET /blocked",
    "GET /failed",
    "GET /subscribers",
    "GET /subscriber?consumer_group=shop&subscriber=reviews&status=pending",
    "GET /messages?outcome=waiting",
]
WITH_A_BACKLOG = [*_BACKLOG_VIEWS, "doctor"]

# Without the optional index, they list only nearby events.
EVENT_VIEWS = ["show {sent}", "GET /message?id={sent}"]

ROUTINE = [
    *_BACKLOG_VIEWS,
    *EVENT_VIEWS,
    "list",
    "list --newest-first",
    "list --subscriber billing --status failed",
    "show dead-1",
    "show {sent} --subscriber billing",
    "timers list",
    "timers show {scheduled_1}",
    "sagas list",
    "sagas list size.shipping --status completed",
    "sagas show size.shipping order-1",
    "schema --create",
    "GET /?window=1h",
    "GET /messages",
    "GET /messages?q={sent}",
    "GET /messages?q=order-1",
    "GET /history?aggregate_id=order-1",
    "history show order-1",
    "list --aggregate order-1",
    "GET /messages?outcome=failed",
    "GET /catalogue",
    "GET /timers",
    "GET /timer?id={scheduled_1}",
    "GET /sagas",
    "GET /sagas?status=completed",
    "GET /saga?type=size.shipping&key=order-1",
    "GET /dead-letters/outbox",
    "GET /dead-letters/subscribers",
    f"GET /dead-letters/subscriber?{_BILLING}",
    f"GET /subscriber?{_BILLING}",
    f"GET /subscriber?{_BILLING}&status=all&aggregate_type=size.order&aggregate_id=order-1",
    f"GET /subscriber/message?{_BILLING}&id={{sent}}",
    "replay --all --dry-run",
    "replay dead-1",
    "skip dead-2 --reason test",
    "replay --subscriber billing --aggregate broken-1 --yes",
    "skip --subscriber billing --aggregate broken-2 --reason test --yes",
    "run-again {finished_job} --yes",
    "cancel {scheduled_1} --reason test --yes",
    "cancel --type size.send-receipt --since 1h --reason test --dry-run",
    "timers fire {scheduled_2}",
    "timers cancel {scheduled_3} --yes",
    "subscribers pause billing",
    "subscribers resume billing",
    "subscribers remove retired --yes",
    "POST /dead-letters/outbox/confirm?action=skip&group=all",
    f"POST /dead-letters/subscriber/confirm?{_BILLING}&action=skip&group=all",
    "POST /message/rerun?id={finished_job}",
    "POST /message/cancel?id={scheduled_4}",
    "POST /timer/confirm?action=cancel&id={scheduled_5}",
    "POST /subscriber?consumer_group=shop&subscriber=reviews",
    "resend --since {expired_since} --until {expired_until} --allow-repeats --dry-run",
]

PURGES = ["purge --older-than 7d --yes"]

# They scan the outbox unless it has the optional index.
BY_AGGREGATE = [
    "history show size.order {order}",
    "history erase size.order {order} --reason test --dry-run",
    "history show {order}",
    "list --aggregate-type size.order --aggregate {order}",
    "GET /history?aggregate_type=size.order&aggregate_id={order}",
]

# Each claim of a relay reads them. ``test_blocked_outbox.py`` measures them and the other kinds.
BLOCKED_OUTBOX_ROWS = [
    "rows behind one retry",
    "rows behind many retries",
    "rows behind one claim",
    "rows behind many claims",
]

# The keys are the rows of the manual's table "What scans".
SCANS = {
    "A search in payloads or headers": [
        "list --field",
        "GET /messages?q=field=value",
        "GET /chain",
    ],
    "A filter on finished rows": [
        "list --type",
        "list --subscriber",
        "GET /subscriber?status=done",
    ],
    "The history of an aggregate": BY_AGGREGATE,
    "A change to a whole subscriber": [
        "subscribers rebuild",
        "subscribers rename",
        "subscribers move",
    ],
    "The check of a read model's history": ["doctor"],
    "A claim of outbox rows": BLOCKED_OUTBOX_ROWS,
}

NOT_MEASURED = {
    "they read the broker": [
        "dead-letters list",
        "dead-letters show",
        "dead-letters redrive",
        "dead-letters discard",
        "topics create",
        "topics seek",
        "GET /dead-letters/consumers",
        "GET /dead-letters/consumers/letter",
        "POST /dead-letters/consumers/confirm",
    ],
    "they need Kafka Connect": [
        "cdc config",
        "cdc apply",
        "cdc status",
        "cdc release",
        "cdc remove",
    ],
    "they run once, while the service is stopped": ["migrate", "move-outbox", "topics move"],
    "they use no database": ["events export", "events lock", "events check"],
    "their work is measured without the command": ["run", "console"],
}
