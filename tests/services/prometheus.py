"""Prometheus from Debian's package, which is unpacked and not installed."""

import json
import shutil
import signal
from collections.abc import Mapping, Sequence

from tests.services import debian, program
from tests.services.folder import STATE, TEMPORARY, make_whole
from tests.services.port import Port

_PROGRAMS = STATE / "prometheus-programs"


def path(name: str) -> str:
    """Return the path of ``prometheus`` or ``promtool``. An installed program is preferred."""
    return program.find(name) or str(_PROGRAMS / "usr" / "bin" / name)


class Prometheus:
    """One server that is idle until a test adds target and rule files and reloads it.

    Attributes:
        targets: The folder for ``*.json`` files in the format of ``file_sd_configs``.
        rules: The folder for ``*.yml`` rule files.
    """

    name = "prometheus"
    stop_signal = signal.SIGTERM

    def __init__(self) -> None:
        self.folder = STATE / self.name
        self.targets = self.folder / TEMPORARY / "targets"
        self.rules = self.folder / TEMPORARY / "rules"
        self._port = Port.of(self.name, 19090)
        self._configuration = self.folder / "prometheus.yml"

    @property
    def url(self) -> str:
        return f"http://{self._port.address}"

    @property
    def ports(self) -> Sequence[Port]:
        return [self._port]

    @property
    def packages(self) -> Mapping[str, str]:
        return {}  # installing it would add a system user and ten packages for its web pages

    def prepare(self) -> None:
        if shutil.which(path("prometheus")) is None:
            log = self.folder / "apt.log"
            make_whole(_PROGRAMS, lambda folder: debian.unpack("prometheus", folder, log=log))
        self.targets.mkdir()
        self.rules.mkdir()
        discovery = {"files": [f"{self.targets}/*.json"]}
        configuration = {
            "global": {"scrape_interval": "250ms", "evaluation_interval": "250ms"},
            "rule_files": [f"{self.rules}/*.yml"],
            "scrape_configs": [{"job_name": "tests", "file_sd_configs": [discovery]}],
        }
        self._configuration.write_text(json.dumps(configuration))  # JSON is also YAML

    def command(self) -> Sequence[str]:
        return [
            path("prometheus"),
            f"--config.file={self._configuration}",
            f"--storage.tsdb.path={self.folder / TEMPORARY / 'data'}",
            f"--web.listen-address={self._port.address}",
            "--web.enable-lifecycle",
        ]

    def environment(self) -> Mapping[str, str]:
        return {}

    def answers(self) -> bool:
        return self._port.answer(b"GET /-/ready HTTP/1.0\r\n\r\n", 12) == b"HTTP/1.0 200"

    def clean_up(self) -> None:
        return
