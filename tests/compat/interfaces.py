"""Lists the command-line flags, setting keys and routes of the code that is imported.

A snapshot has one line for each command, group of settings or server: its name, a colon and its
items. ``--app=`` takes a value, ``<1>`` is the first argument, ``<1>...`` accepts several, and
``!`` marks a required item.
"""

import importlib
import inspect
import re
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

import sqlalchemy as sa
import typer
from prometheus_client import CollectorRegistry

from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.application.feature_toggle import ConfigurableFeatureToggle
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application
from pragmatic_ddd_cli.commands import _cli
from pragmatic_ddd_console import Console
from pragmatic_ddd_prometheus import PrometheusMetrics
from tests.compat.announcements import Break, mention_subject
from tests.compat.sample import Billed

_REQUIRED = "!"
_SETTINGS = "settings of "
_ROUTES = "routes of "


def interfaces(packages):
    """Return the items of each interface. ``packages`` names the packages that the tree has."""
    found = dict(_typer_commands("pragmatic-ddd", typer.main.get_command(_cli)))
    found |= _settings(packages)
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
        new = current.get(name, set())
        if name not in current and not name.startswith((_SETTINGS, _ROUTES)):
            # A command that `python -m` runs goes with its package.
            package = name.removeprefix("python -m ").split()[0]
            subjects = {name, package} if name.startswith("python -m ") else {name}
            yield Break(f"{name} was removed", frozenset(subjects))
            continue
        for item in sorted(old - new):
            if not item.startswith(_REQUIRED):
                yield Break(f"{name}: {item} was removed", frozenset({_subject(name, item)}))
        for item in sorted(new - old):
            if item.startswith(_REQUIRED):
                required = item.removeprefix(_REQUIRED)
                subjects = {mention_subject(_subject(name, required))}
                yield Break(f"{name}: {required} became required", frozenset(subjects))


def _subject(name, item):
    """Return how UPGRADING.md writes this setting, route or flag."""
    if name.startswith(_SETTINGS):
        return item
    if name.startswith(_ROUTES):
        return item.replace(":", " ")
    return f"{name} {item.removesuffix('=')}"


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
    app = Application.service(
        "billing",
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
