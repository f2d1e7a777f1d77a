"""Lists the command-line flags, setting keys and routes of the code that is imported.

A snapshot has one line for each command, group of settings or server: its name, a colon and its
items. ``--app=`` takes a value, ``<1>`` is the first argument, ``<1>...`` accepts several, and
``!`` marks a required item.
"""

import argparse
import pkgutil
import re
from contextlib import suppress
from http import HTTPStatus

import sqlalchemy as sa

from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.application.feature_toggle import ConfigurableFeatureToggle
from pragmatic_ddd.errors import ConfigurationError
from tests.compat.sample import Billed

_REQUIRED = "!"
_CONFIGS = (
    "pragmatic_ddd.application.outbox:EagerPoolConfig",
    "pragmatic_ddd.application.outbox:OutboxRelayConfig",
    "pragmatic_ddd_app.retention:InboxConfig",
    "pragmatic_ddd_cdc:CdcConfig",
    "pragmatic_ddd_kafka:KafkaConfig",
    "pragmatic_ddd_local:LocalEventManagerConfig",
    "pragmatic_ddd_rabbitmq:RabbitMqConfig",
    "pragmatic_ddd_redis:RedisConfig",
    "pragmatic_ddd_rocketmq:RocketMqConfig",
    "pragmatic_ddd_rocketmq_grpc:RocketMqGrpcConfig",
)


def interfaces(packages):
    """Return the items of each interface. ``packages`` names the packages that the tree has."""
    from pragmatic_ddd_relay.command_line import _parser

    found = dict(_argparse_commands("python -m pragmatic_ddd_relay", _parser()))
    if "pragmatic_ddd_cli" in packages:
        import typer

        from pragmatic_ddd_cli.commands import _cli

        found |= _typer_commands("pragmatic-ddd", typer.main.get_command(_cli))
    found |= _settings(packages)
    if "pragmatic_ddd_console" in packages:
        found |= _routes()
    return found


def packages_of(root):
    return {"pragmatic_ddd", *(path.name for path in (root / "adapters").iterdir())}


def as_text(found):
    return "".join(" ".join([f"{name}:", *sorted(found[name])]) + "\n" for name in sorted(found))


def from_text(text):
    lines = (line.partition(":") for line in text.splitlines())
    return {name: set(items.split()) for name, _, items in lines}


def incompatibilities(released, current):
    """Yield each change that breaks a user of the released interfaces."""
    for name, old in released.items():
        if name not in current:
            yield f"{name} was removed"
            continue
        for item in sorted(old - current[name]):
            if not item.startswith(_REQUIRED):
                yield f"{name}: {item} was removed"
        for item in sorted(current[name] - old):
            if item.startswith(_REQUIRED):
                yield f"{name}: {item.removeprefix(_REQUIRED)} became required"


def _flag(names, *, takes_value, is_required):
    for name in names:
        yield f"{name}=" if takes_value else name
    if is_required:
        yield _REQUIRED + names[0]


def _argument(position, *, takes_many, is_required):
    yield f"<{position}>"
    if takes_many:
        yield f"<{position}>..."
    if is_required:
        yield f"{_REQUIRED}<{position}>"


def _argparse_commands(name, parser):
    items, position = set(), 0
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command, subparser in action.choices.items():
                yield from _argparse_commands(f"{name} {command}", subparser)
        elif action.option_strings:
            names, takes_value = action.option_strings, action.nargs != 0
            items.update(_flag(names, takes_value=takes_value, is_required=action.required))
        else:
            position += 1
            takes_many = action.nargs in ("+", "*")
            items.update(_argument(position, takes_many=takes_many, is_required=action.required))
    yield name, items


def _typer_commands(name, command):
    for subname, subcommand in getattr(command, "commands", {}).items():
        yield from _typer_commands(f"{name} {subname}", subcommand)
    items, position = set(), 0
    for parameter in command.params:
        if parameter.param_type_name == "option":
            names, takes_value = [*parameter.opts, *parameter.secondary_opts], not parameter.is_flag
            items.update(_flag(names, takes_value=takes_value, is_required=parameter.required))
        else:
            position += 1
            takes_many = parameter.nargs == -1
            items.update(_argument(position, takes_many=takes_many, is_required=parameter.required))
    yield name, items


class _KeyRecorder:
    """A configuration source that records the keys that are read."""

    def __init__(self, values=()):
        self.values, self.read = dict(values), set()

    def get(self, key):
        self.read.add(key)
        return self.values.get(key)


def _settings(packages):
    for path in _CONFIGS:
        if re.split(r"[.:]", path)[0] not in packages:
            continue
        source, required = _KeyRecorder(), []
        try:
            pkgutil.resolve_name(path).bind(source)
        except ConfigurationError as error:
            required = re.findall(r"(\S+) must be set", str(error))
        name = path.partition(":")[2]
        yield f"settings of {name}", source.read | {_REQUIRED + key for key in required}

    source = _KeyRecorder()
    with suppress(ConfigurationError):
        ConfigurableTopicResolver(source).resolve(Billed.event_type, subscriber="billing")
    yield "settings of ConfigurableTopicResolver", source.read

    source = _KeyRecorder({"feature.invoices.state": "on"})
    ConfigurableFeatureToggle.bind(source, ["invoices"])
    yield "settings of ConfigurableFeatureToggle", source.read


def _routes():
    from prometheus_client import CollectorRegistry

    from pragmatic_ddd_app import Application
    from pragmatic_ddd_console import Console
    from pragmatic_ddd_prometheus import PrometheusMetrics

    app = Application(
        sa.create_engine("sqlite://"),
        metadata=sa.MetaData(),
        events=[Billed],
        metrics=PrometheusMetrics(registry=CollectorRegistry()),
    )
    console = Console(app, auth=lambda _: None)
    pages = [*console._routes, *(("GET", path) for path in console._static)]
    yield "routes of the console", {f"{method}:{path}" for method, path in pages}
    paths = ("/healthz", "/readyz", "/metrics")
    served = (path for path in paths if app.health_response(path)[1] != HTTPStatus.NOT_FOUND)
    yield "routes of the health server", {f"GET:{path}" for path in served}
