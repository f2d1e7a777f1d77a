"""``pragmatic-ddd topics``: the topics and consumer groups of an application."""

import os
from typing import Annotated

import attrs
import typer

from pragmatic_ddd.application.topic_setup import SetupStatus
from pragmatic_ddd_cli import options
from pragmatic_ddd_cli.seek import seek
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
from pragmatic_ddd_cli.topic_move import move

cli = typer.Typer(help="Create topics, and change positions and routes.")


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
    include_consumed: Annotated[
        bool,
        typer.Option("--include-consumed", help="Also create the topics that it only reads."),
    ] = False,
    dry_run: options.DryRun = False,
    app: options.App = None,
    as_json: options.Json = False,
) -> int:
    """Create missing topics and groups on the broker. Existing ones are never changed.

    It creates the topics of the application's events. If a subscriber consumes a topic, it also
    creates `<group>-dead-letter`, the delay topic if a delay is set, and on RocketMQ the consumer
    group. If `cdc.connect-url` is set or `outbox.mode` is not `relay`, it adds the connector's
    topics, with one partition each. It does not connect to the database. In Python, call
    `app.create_topics()` with the same options.

    It never changes an existing topic or group, because another queue count would move aggregates
    and reorder their events. So it is safe to run on every deploy. With another built-in broker, it
    creates nothing and exits with 0.

    It does not create a topic that the service only reads, so that a misspelled name shows. If that
    topic does not exist, its status is `missing`, and the command still exits with 0, because a
    consumer may be deployed before its producer. With --include-consumed, it creates the topic:
    agree on its layout with its owner first. An existing one is `failed` only if it cannot be read.

    The JSON result has `ok`, `dry_run` and `results` (each with `kind`, `name`, `status` and
    `detail`). The kind is `topic` or `group`. The status is `created`, `exists`, `differs`,
    `failed` or `missing`. In a dry run, `missing` also marks what would be created.

    `differs` means that a topic does not match an option, or that a RocketMQ topic is read-only or
    spans several brokers without a pin. The command still exits with 0.

    `failed` means that a topic or group could not be created, that RocketMQ's queue counts or pin
    would strand events, or that gRPC cannot use its type or group setting. The command continues
    with the other topics, and then exits with 1.

    On RocketMQ, run the command while all brokers are up, with an administrator's account. Name
    servers forget a stopped broker, so the command could create one of its unpinned topics again on
    another broker. In a deploy, pass --broker-name, so that it fails instead. A new pinned topic
    also needs every name server, because each stores the pin. The gRPC adapter needs
    `rocketmq-grpc.name-server`, and particular topic types.

    --broker-name is required if RocketMQ has several brokers. Repeat it to spread new topics over
    them, and to pin the topics.

    On Kafka, new topics have `cleanup.policy=delete`. If `kafka.largest-body-bytes` or
    `kafka.delay` exceeds what Kafka's defaults allow, they get a matching `max.message.bytes` or
    `retention.ms`. With several brokers, a single replica gets a warning in `detail`. If
    --replication is 3 or more, `min.insync.replicas` is set to a majority; otherwise it is the
    cluster's default.
    """
    if not all(name.strip() for name in broker_names or ()):
        raise CommandError("--broker-name must not be blank", USAGE_ERROR)
    application = required_application(app, "topics create")
    results = application.create_topics(
        queues=queues,
        replication=replication,
        broker_names=broker_names or (),
        include_consumed=include_consumed,
        dry_run=dry_run,
    )
    is_ok = all(result.status is not SetupStatus.FAILED for result in results)
    obstacle = application.internals.topic_obstacle()
    if obstacle is not None:
        print_remark(f"cannot create the broker's topics: {obstacle}. Create any that it needs")
    if as_json:
        print_json({"ok": is_ok, "dry_run": dry_run, "results": list(map(attrs.asdict, results))})
    elif results:
        rows = [(result.status, result.kind, result.name, result.detail) for result in results]
        print_table(("STATUS", "KIND", "NAME", "DETAIL"), rows)
        if dry_run:
            print_remark("dry run: nothing was created")
    elif obstacle is None:
        name = app or os.environ[APP_VARIABLE]
        print_remark(
            f"nothing to create: {name} has no broker, or one that needs no topics in advance. "
            f"If you expected RocketMQ or Kafka, check its broker argument"
        )
    return SUCCESS if is_ok else FAILURE


cli.command()(seek)
cli.command()(move)
