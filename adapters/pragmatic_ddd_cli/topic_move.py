"""``pragmatic-ddd topics move``. Its docstring is the help text."""

import contextlib
import functools
from typing import Annotated

import typer

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app.moves import ApplicationMoves
from pragmatic_ddd_cli import options
from pragmatic_ddd_cli.targets import Target, check_sqlite_file, required_application
from pragmatic_ddd_cli.terminal import CommandError, confirm, print_json, print_line


def move(
    aggregate_type: Annotated[str, typer.Argument(metavar="AGGREGATE_TYPE")],
    *,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    as_json: options.Json = False,
) -> None:
    """Let an aggregate type send its events to another topic.

    Pass the release that has the new topic settings as --app. They must give all events of the
    aggregate type one topic.

    Stop the service first, because a running process keeps sending to the old topic. Afterwards, a
    process with the old settings cannot start. To roll back, run the command with those settings.

    It changes only the database, and unsent events go to the new topic. Other services must read
    the old topic to its end before they start on the new one. Repeating it changes nothing.

    The JSON result has `dry_run`, `changed`, `aggregate_type`, the `previous` topics and `topic`.
    """
    application = required_application(app, "topics move")
    check_sqlite_file(application.store.engine)
    with contextlib.closing(Target(application.operations, application.tables, application)):
        transactions = application.store.internals.transactions
        try:
            change = ApplicationMoves(application).to_topic(aggregate_type)
            plan = transactions.read(change.plan)
            route = f"{aggregate_type} from topic {', '.join(plan.previous)} to {plan.topic}"
            if plan.is_change and not dry_run:
                if not yes:
                    confirm(f"The service must be stopped. Move {route}?")
                transactions.write(functools.partial(change.run, plan))
        except SubscriptionError as error:
            raise CommandError(str(error)) from error
    if as_json:
        print_json(
            {
                "dry_run": dry_run,
                "changed": plan.is_change and not dry_run,
                "aggregate_type": aggregate_type,
                "previous": plan.previous,
                "topic": plan.topic,
            }
        )
    elif plan.is_change:
        print_line(f"{'would move' if dry_run else 'moved'} {route}")
    else:
        print_line(f"{aggregate_type} already sends to topic {plan.topic}")
