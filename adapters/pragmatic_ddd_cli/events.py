"""``pragmatic-ddd events``: the description and the contracts of an application's events."""

import enum
from typing import Annotated

import typer

from pragmatic_ddd_app.catalogue.asyncapi import asyncapi_of
from pragmatic_ddd_app.catalogue.json_schema import json_schema_of
from pragmatic_ddd_app.catalogue.mermaid import mermaid_of
from pragmatic_ddd_app.catalogue.model import catalogue_of
from pragmatic_ddd_cli import contracts, options
from pragmatic_ddd_cli.targets import required_application
from pragmatic_ddd_cli.terminal import print_json, print_line, print_remark

cli = typer.Typer(
    help=(
        "Export, lock and check the schemas of events.\n\n"
        "These commands need --app, and connect to nothing."
    )
)


class Format(enum.StrEnum):
    """The choices of ``--format``."""

    ASYNCAPI = "asyncapi"
    JSONSCHEMA = "jsonschema"
    MERMAID = "mermaid"


@cli.command()
def export(
    *,
    output: Annotated[
        Format, typer.Option("--format", case_sensitive=False, help="What to print.")
    ] = Format.ASYNCAPI,
    app: options.App = None,
) -> None:
    """Print the events with their topics and subscribers. It connects to nothing."""
    catalogue = catalogue_of(required_application(app, "events export"))
    if output is Format.MERMAID:
        for line in mermaid_of(catalogue):
            print_line(line)
    elif output is Format.JSONSCHEMA:
        print_json(json_schema_of(catalogue))
    else:
        print_json(asyncapi_of(catalogue))
        if any(event.schema is None and not event.broadcast_by for event in catalogue.events):
            print_remark(
                "payloads are omitted: the serializer needs its own schema_of(event_class)"
            )


cli.command()(contracts.lock)
cli.command()(contracts.check)
