"""Installs the package with pip alone, and uses RocketMQ 4 and 5 with and without ACLs.

``python -m tests.acceptance.pip_only [checkout | 5.5.0 | 5.5.0-acl | 4.9.7 | 4.9.7-acl ...]``
"""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import attrs

from tests.acceptance.pip_only import servers
from tests.acceptance.pip_only.checkout import check_checkout
from tests.acceptance.pip_only.servers import ADMIN, NAME_SERVER, PROXY, USER
from tests.services.java import source_program
from tests.services.process import run

_HERE = Path(__file__).parent
_ROOT = _HERE.parents[2]
_BUILD = _ROOT / "build" / "pip-only"
_CHECKOUT = "checkout"
_PARTS = [_CHECKOUT, *(version + acl for version in servers.VERSIONS for acl in ("", "-acl"))]
_EXTRAS = {"bare": "cli", "native": "cli,rocketmq", "grpc": "cli,rocketmq-grpc"}
_REMOTING, _GRPC = f"rocketmq://{NAME_SERVER.address}", f"rocketmq+grpc://{PROXY.address}"
_ISOLATED = "--isolated"
_EVENTS_PER_RUN = 200


def build_wheel():
    shutil.rmtree(_BUILD / "wheel", ignore_errors=True)
    _BUILD.mkdir(parents=True, exist_ok=True)
    options = ["--no-deps", "--no-build-isolation", "--wheel-dir", str(_BUILD / "wheel")]
    run([sys.executable, "-m", "pip", "wheel", *options, str(_ROOT)], log=_BUILD / "pip.log")
    (wheel,) = (_BUILD / "wheel").iterdir()
    return wheel


def install(wheel):
    """Install the wheel into one environment per set of extras."""
    log = _BUILD / "pip.log"
    for name, extras in _EXTRAS.items():
        pip = str(_BUILD / name / "bin/pip")
        if not Path(pip).exists():
            run([sys.executable, "-m", "venv", str(_BUILD / name)], log=log)
        run([pip, "uninstall", "-y", "pragmatic-ddd"], log=log)
        run([pip, "install", f"{wheel}[{extras}]"], log=log)


@dataclass
class Part:
    """One release, with or without ACLs."""

    name: str

    def __post_init__(self):
        self.version, self.has_acl = self.name.removesuffix("-acl"), self.name.endswith("-acl")
        self.folder = _BUILD / self.name
        self.has_passed = True

    def run(self):
        shutil.rmtree(self.folder, ignore_errors=True)
        (self.folder / "tmp").mkdir(parents=True)
        shutil.copy(_HERE / "shop.py", self.folder)
        with servers.running(self.folder, self.version, has_acl=self.has_acl):
            self._create_topics()
            self._read(self._publish())
        return self.has_passed

    def _create_topics(self):
        def statuses(environment, broker, group, account=ADMIN):
            command = ["-m", "pragmatic_ddd_cli", "topics", "create", "--app", "shop:app", "--json"]
            output = self._python(environment, command, broker, group, account) or {"results": []}
            return [result["status"] for result in output["results"]]

        if self.has_acl:
            denied = statuses("bare", _REMOTING, "billing", USER)
            is_explained = "administrator's account" in (self.folder / "log").read_text()
            self._check(
                "topics create needs an administrator", is_explained and set(denied) <= {"failed"}
            )
        self._check("topics create", statuses("bare", _REMOTING, "billing") == ["created"] * 3)
        self._check("topics create again", statuses("bare", _REMOTING, "billing") == ["exists"] * 3)
        expected = ["exists", "created", "created"]
        self._check("a second group", statuses("bare", _REMOTING, "audit") == expected)
        if servers.has_proxy(self.version):
            self._check("a gRPC group", statuses("grpc", _GRPC, "warehouse") == expected)

    def _publish(self):
        if self.has_acl:
            wrong = attrs.evolve(USER, secret_key="wrong-secret")
            limits = {"SHOP_TIMEOUT": "5", "SHOP_DATABASE": "denied.db"}
            sent = self._python("bare", ["shop.py", "publish", "0"], _REMOTING, "", wrong, **limits)
            self._check("a wrong secret sends nothing", sent == [])
        published = []
        for index, (name, extras) in enumerate(_EXTRAS.items()):
            command = ["shop.py", "publish", str(index * _EVENTS_PER_RUN)]
            sent = self._python(name, command, _REMOTING, "", USER) or []
            self._check(f"publish with [{extras}] and no library", len(sent) == _EVENTS_PER_RUN)
            published += sent
        return published

    def _read(self, published):
        account = attrs.astuple(USER) if self.has_acl else ()
        java = [
            *servers.java_command(self.version, self.folder),
            *source_program(_HERE / "Reader.java"),
        ]
        command = ["shop.py", "consume", str(len(published))]
        read = {
            "Java client": self._run(
                [*java, NAME_SERVER.address, "shop-events", "audit", *account]
            ),
            "built-in consumer": self._python("bare", command, _REMOTING, "billing", USER),
        }
        if servers.has_proxy(self.version):
            read["gRPC consumer"] = self._python("grpc", command, _GRPC, "warehouse", USER)
        for reader, events in read.items():
            is_same = bool(events) and _by_aggregate(events) == _by_aggregate(published)
            self._check(f"{reader} reads {len(published)} events once and in order", is_same)

    def _python(self, environment, arguments, broker, group, account, **variables):
        own = {"SHOP_BROKER": broker, "SHOP_GROUP": group, "SHOP_DATABASE": "shop.db"}
        prefix = "ROCKETMQ" if broker == _REMOTING else "ROCKETMQ_GRPC"
        own[f"{prefix}_NAME_SERVER"] = NAME_SERVER.address
        if self.has_acl:
            own[f"{prefix}_ACCESS_KEY"], own[f"{prefix}_SECRET_KEY"] = attrs.astuple(account)
        return self._run([str(_BUILD / environment / "bin/python"), *arguments], own | variables)

    def _run(self, command, variables=None):
        """Return what a command prints as JSON, or ``None``. It inherits no settings."""
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.folder), **(variables or {})}
        with (self.folder / "log").open("a") as log:
            print("$", *command, file=log, flush=True)
            output = subprocess.run(
                command,
                cwd=self.folder,
                env=environment,
                stdout=subprocess.PIPE,
                stderr=log,
                timeout=300,
                check=False,
            ).stdout.decode()
            print(output[:2000], file=log)
        try:
            return json.loads(output if output.startswith("{") else output.splitlines()[-1])
        except ValueError, IndexError:
            return None

    def _check(self, claim, holds):
        print(f"{'ok' if holds else 'FAILED':7}{self.name:10} {claim}", flush=True)
        self.has_passed &= holds


def _by_aggregate(events):
    return sorted(events, key=lambda event: event[0])  # stable, so each keeps its order


def _check_releases(wheel, parts):
    install(wheel)
    for version in servers.VERSIONS:
        servers.jars(version)
    unshare = ["unshare", "--map-root-user", "--net"]
    return subprocess.call([*unshare, sys.executable, "-m", __package__, _ISOLATED, *parts]) == 0


def main(arguments):
    parts = [argument for argument in arguments if argument != _ISOLATED] or _PARTS
    if not set(parts) <= set(_PARTS):
        sys.exit(f"expected some of {' '.join(_PARTS)}, got {' '.join(parts)}")
    if _ISOLATED not in arguments:
        wheel = build_wheel()
        has_passed = _CHECKOUT not in parts or check_checkout(wheel, _BUILD / _CHECKOUT)
        if releases := [part for part in parts if part != _CHECKOUT]:
            has_passed &= _check_releases(wheel, releases)
        return 0 if has_passed else 1
    addresses = subprocess.check_output(["ip", "-oneline", "address"], text=True)
    if any(line.split()[1] != "lo" for line in addresses.splitlines()):
        sys.exit(f"{_ISOLATED} needs a network namespace with only loopback")
    subprocess.check_call(["ip", "link", "set", "lo", "up"])
    results = [Part(name).run() for name in parts]
    print(f"logs: {_BUILD}/<part>/log")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
