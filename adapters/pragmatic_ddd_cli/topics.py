"""``pragmatic-ddd topics``: the topics and consumer groups of an application."""

import enum
import os
from typing import Annotated

import attrs
import typer

from pragmatic_ddd.application.topic_setup import SetupStatus
from pragmatic_ddd_cli import options
from pragmatic_ddd_cli.targets import APP_VARIABLE, required_application
from pragmatic_ddd_cli.terminal import (
    FAILURE,
    SUCCESS,
    USAGE_ERROR,
    CommandError,
    print_json,
    print_remark,
    print_table,
)

cli = typer.Typer(help="Create the topics and consumer groups of an application.")


class StartFrom(enum.StrEnum):
    """The choices of ``--from``."""

    NOW = "now"
    START = "start"


@cli.command()
def create(
    *,
    queues: Annotated[
        int | None,
        typer.Option(
            "--queues",
            "--partitions",
            min=1,
            max=1024,
            help="For new topics. Default: 8 queues per RocketMQ broker, or 12 Kafka partitions.",
        ),
    ] = None,
    replication: Annotated[
        int | None,
        typer.Option(min=1, max=32, help="Kafka's replication factor. Default: the cluster's."),
    ] = None,
    broker_names: Annotated[
        list[str] | None,
        typer.Option(
            "--broker-name", metavar="NAME", help="A RocketMQ broker for new topics. Repeatable."
        ),
    ] = None,
    start_from: Annotated[
        StartFrom | None,
        typer.Option(
            "--from",
            help="Where a new RocketMQ group begins in a topic. It never moves a position.",
        ),
    ] = None,
    dry_run: options.DryRun = False,
    app: options.App = None,
    as_json: options.Json = False,
) -> int:
    """Create missing topics and groups on RocketMQ or Kafka. Existing ones are never changed."""
    if not all(one.strip() for one in broker_names or ()):
        raise CommandError("--broker-name must not be blank", USAGE_ERROR)
    results = required_application(app, "topics create").create_topics(
        queues=queues,
        replication=replication,
        broker_names=broker_names or (),
        start_from=None if start_from is None else start_from.value,
        dry_run=dry_run,
    )
    is_ok = all(one.status is not SetupStatus.FAILED for one in results)
    if as_json:
        print_json({"ok": is_ok, "dry_run": dry_run, "results": list(map(attrs.asdict, results))})
    elif not results:
        name = app or os.environ[APP_VARIABLE]
        print_remark(
            f"nothing to create: {name} has no broker, or one that needs no topics in advance. "
            f"If you expected RocketMQ or Kafka, check its broker argument"
        )
    else:
        rows = [(one.status, one.kind, one.name, one.detail) for one in results]
        print_table(("STATUS", "KIND", "NAME", "DETAIL"), rows)
        if dry_run:
            print_remark("dry run: nothing was created")
    return SUCCESS if is_ok else FAILURE
