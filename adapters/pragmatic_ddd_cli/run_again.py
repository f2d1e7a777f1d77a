"""The ``run-again`` command."""

from typing import Annotated

import typer

from pragmatic_ddd_cli import options
from pragmatic_ddd_cli.targets import opened
from pragmatic_ddd_cli.terminal import confirm, login_name, print_json, print_line


def run_again(
    message_id: Annotated[str, typer.Argument(metavar="MESSAGE_ID")],
    *,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: Annotated[str | None, typer.Option(hidden=True)] = None,
    as_json: options.Json = False,
) -> None:
    """Run a finished job again, under a new id.

    It needs --app, names the subscribers that will run, and asks unless you pass --yes or
    --dry-run. The JSON result has the new `message_id`, `subscribers` and `dry_run`.
    """
    new_id = None
    with opened(app, database, None) as target:
        target.mention_unreadable_tables()
        jobs = target.jobs()
        subscribers = jobs._review_run_again(message_id)  # noqa: SLF001
        names = ", ".join(subscribers)
        if not dry_run:
            if not yes:
                confirm(f"Run job {message_id} again? These subscribers will run: {names}.")
            new_id = jobs.run_again(message_id, by=login_name())
    if as_json:
        print_json({"message_id": new_id, "subscribers": subscribers, "dry_run": dry_run})
    elif dry_run:
        print_line(f"would run job {message_id} again in {names}")
    else:
        print_line(f"enqueued {new_id} for {names}")
