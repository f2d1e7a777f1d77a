"""Lists the command-line flags, setting keys and routes of the code that is imported.

A snapshot has one line for each command, group of settings or server: its name, a colon and its
items. ``--app=`` takes a value, ``<1>`` is the first argument, ``<1>...`` accepts several, and
``!`` marks a required item.
"""

import argparse
import importlib
import inspect
import re
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

import sqlalchemy as sa

from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.application.feature_toggle import ConfigurableFeatureToggle
from pragmatic_ddd.errors import ConfigurationError
from tests.compat.sample import Billed

_REQUIRED = "!"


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
    return {"pragmatic_ddd", *(path.parent.name for path in root.glob("adapters/*/__init__.py"))}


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


def _modules_with_bind(package):
    """Search the source first, because other modules may need a client that is not installed."""
    for folder in map(Path, importlib.import_module(package).__path__):
        for path in folder.rglob("*.py"):
            if re.search(r"\bbind\(", path.read_text(encoding="utf-8")):
                parts = path.relative_to(folder.parent).with_suffix("").parts
                yield importlib.import_module(".".join(parts).removesuffix(".__init__"))


def _settings_classes(packages):
    """Yield the classes that have the class method ``bind(source)``."""
    for package in packages:
        for module in _modules_with_bind(package):
            for _, candidate in inspect.getmembers(module, inspect.isclass):
                bind = getattr(candidate, "bind", None)
                if (
                    candidate.__module__ == module.__name__
                    and inspect.ismethod(bind)
                    and len(inspect.signature(bind).parameters) == 1
                ):
                    yield candidate


def _settings(packages):
    for settings_class in _settings_classes(packages):
        source = _KeyRecorder()
        required = []
        try:
            settings_class.bind(source)
        except ConfigurationError as error:
            required = re.findall(r"(\S+) must be set", str(error))
        name = settings_class.__name__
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
