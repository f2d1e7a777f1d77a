"""A client for the part of Kafka Connect's REST API that manages one connector."""

import base64
import contextlib
import http.client
import json
import re
import ssl
import time
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any
from urllib.parse import urlsplit

import attrs

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_cdc.config import CdcConfig
from pragmatic_ddd_cdc.errors import CdcError
from pragmatic_ddd_cdc.redaction import redacted

MISSING = "MISSING"
RUNNING = "RUNNING"
FAILED = "FAILED"
STOPPED = "STOPPED"
UNASSIGNED = "UNASSIGNED"

_MAX_ERROR_LENGTH = 600
_POLL_SECONDS = 0.25


@attrs.frozen
class TaskState:
    """The state of the connector's only task, or of the connector if that is not running."""

    state: str
    worker: str | None = None
    error: str | None = None


@attrs.define(eq=False)
class ConnectApi:
    """Calls the first worker that responds. It uses no proxy and follows no redirect.

    Every method raises ``CdcError`` if no worker responds, or one reports an error, and
    ``ConfigurationError`` without a URL.
    """

    settings: CdcConfig
    name: str
    _preferred: str | None = attrs.field(default=None, init=False)
    _tls: ssl.SSLContext | None = attrs.field(default=None, init=False)

    def properties(self) -> dict[str, str] | None:
        """Return the connector's properties, or ``None`` if it does not exist."""
        found: dict[str, str] | None = self._call("GET", f"/{self.name}/config")
        return found

    def task(self) -> TaskState:
        """Return the state of the task."""
        status = self._call("GET", f"/{self.name}/status")
        if status is None:
            return TaskState(MISSING)
        part = status["connector"]
        if part["state"] == RUNNING:
            part = next(iter(status["tasks"]), {"state": UNASSIGNED})
        lines = part.get("trace", "").splitlines()
        causes = [
            line.removeprefix("Caused by: ") for line in lines if line.startswith("Caused by: ")
        ]
        error = self._summary((causes or lines[:1])[-1]) if lines else None
        return TaskState(part["state"], part.get("worker_id"), error)

    def offset(self) -> Mapping[str, Any]:
        """Return the committed offset, which is empty before the first commit.

        Connect commits a record's offset once Kafka has acknowledged it and all records before it.
        """
        found = self._call("GET", f"/{self.name}/offsets") or {"offsets": []}
        offsets = (
            source["offset"]
            for source in found["offsets"]
            if source["partition"].get("server") == self.name
        )
        return next(offsets, None) or {}

    def plugin_version(self, plugin_class: str) -> tuple[int, ...] | None:
        """Return the numbers of a plugin's newest version, or ``None`` if it is not listed."""
        _, _, plugins = self._request("GET", "/connector-plugins", None)
        versions = [
            tuple(map(int, found.groups()))
            for plugin in (plugins if isinstance(plugins, list) else ())
            if plugin.get("class") == plugin_class
            and (found := re.match(r"(\d+)\.(\d+)\.(\d+)", plugin.get("version") or ""))
        ]
        return max(versions, default=None)

    def create_stopped(self, properties: Mapping[str, str]) -> None:
        """Create the connector without starting it."""
        self._change(
            "POST", "", {"name": self.name, "config": properties, "initial_state": STOPPED}
        )

    def update(self, properties: Mapping[str, str]) -> None:
        """Replace the properties. A running task restarts."""
        self._change("PUT", f"/{self.name}/config", properties)

    def stop(self) -> None:
        """Stop the connector, and wait until it has no task."""
        self._change("PUT", f"/{self.name}/stop")
        deadline = time.monotonic() + self.settings.connect_timeout.total_seconds()
        while True:
            status = self._call("GET", f"/{self.name}/status")
            if status and status["connector"]["state"] == STOPPED and not status["tasks"]:
                return
            if time.monotonic() > deadline:
                raise CdcError(f"connector {self.name} did not stop within cdc.connect-timeout")
            time.sleep(_POLL_SECONDS)

    def resume(self) -> None:
        """Start a stopped or paused connector."""
        self._change("PUT", f"/{self.name}/resume")

    def restart(self) -> None:
        """Restart the connector and its task."""
        self._change("POST", f"/{self.name}/restart?includeTasks=true")

    def restart_task(self) -> None:
        """Restart only the task, from its committed offset."""
        self._change("POST", f"/{self.name}/tasks/0/restart")

    def delete_offsets(self) -> None:
        """Delete the offsets of a stopped connector."""
        self._change("DELETE", f"/{self.name}/offsets")

    def delete(self) -> None:
        """Delete the connector. Connect keeps its offsets."""
        self._change("DELETE", f"/{self.name}")

    def _change(self, method: str, path: str, body: object = None) -> None:
        url, status, result = self._request(method, f"/connectors{path}", body)
        if status >= HTTPStatus.MULTIPLE_CHOICES:
            raise self._rejection(url, status, result)

    def _call(self, method: str, path: str) -> Any:  # noqa: ANN401  # JSON
        url, status, result = self._request(method, f"/connectors{path}", None)
        if isinstance(result, dict) and status == HTTPStatus.OK:
            return result
        if status == HTTPStatus.NOT_FOUND and self.name in str(result):  # not a wrong URL
            return None
        raise self._rejection(url, status, result)

    def _request(self, method: str, path: str, body: object) -> tuple[str, int, object]:
        """Send a request, and repeat it while the workers rebalance."""
        deadline = time.monotonic() + self.settings.connect_timeout.total_seconds()
        while True:
            url, status, result = self._exchange(method, path, body)
            is_rebalancing = status == HTTPStatus.CONFLICT or (
                status == HTTPStatus.INTERNAL_SERVER_ERROR and "rebalanc" in str(result)
            )
            if not is_rebalancing or time.monotonic() > deadline:
                return url, status, result
            time.sleep(_POLL_SECONDS)

    def _exchange(self, method: str, path: str, body: object) -> tuple[str, int, object]:
        if self.settings.connect_url is None:
            problem = "cdc.connect-url is not set: set it to the URL of Kafka Connect's REST API"
            raise ConfigurationError([problem])
        urls = [url.strip().rstrip("/") for url in self.settings.connect_url.split(",")]
        failures: dict[str, Exception] = {}
        for url in sorted(urls, key=lambda candidate: candidate != self._preferred):
            try:
                status, result = self._send(url, method, path, body)
            except (OSError, http.client.HTTPException) as error:
                failures[url] = error
            else:
                self._preferred = url
                return url, status, result
        causes = ", ".join(
            f"{url} ({self._summary(str(failure))})" for url, failure in failures.items()
        )
        problem = f"cannot reach Kafka Connect at {causes}"
        raise CdcError(f"{problem}: check cdc.connect-url, and that a worker runs") from failures[
            urls[0]
        ]

    def _send(self, url: str, method: str, path: str, body: object) -> tuple[int, object]:
        settings, parts = self.settings, urlsplit(url)
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        if settings.connect_username is not None:
            login = f"{settings.connect_username}:{settings.connect_password or ''}".encode()
            headers["Authorization"] = f"Basic {base64.b64encode(login).decode()}"
        timeout = settings.connect_timeout.total_seconds()
        connection = (
            http.client.HTTPSConnection(parts.netloc, timeout=timeout, context=self._tls_context())
            if parts.scheme == "https"
            else http.client.HTTPConnection(parts.netloc, timeout=timeout)
        )
        with contextlib.closing(connection):
            text = None if body is None else json.dumps(body)
            connection.request(method, f"{parts.path}{path}", text, headers)
            response = connection.getresponse()
            try:
                return response.status, json.loads(response.read())
            except ValueError:
                return response.status, None

    def _tls_context(self) -> ssl.SSLContext:
        if self._tls is None:
            settings = self.settings
            try:
                context = ssl.create_default_context(cafile=settings.connect_ca_file)
                if settings.connect_certificate_file is not None:
                    files = settings.connect_certificate_file, settings.connect_key_file
                    context.load_cert_chain(*files, password="")  # never prompt
            except OSError as error:
                raise ConfigurationError([f"cannot load cdc.connect-*-file: {error}"]) from error
            self._tls = context
        return self._tls

    def _rejection(self, url: str, status: int, result: object) -> CdcError:
        message = result.get("message") if isinstance(result, dict) else None
        reason = self._summary(str(message or "expected JSON; check cdc.connect-url"))
        if "configuration is invalid" in reason:
            reason = (
                f"{reason.partition(' You can also find')[0]}; check the cdc.database-* settings, "
                "that user's grants, and the password on the workers"
            )
        elif status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            reason = "check cdc.connect-username and cdc.connect-password"
        elif status == HTTPStatus.NOT_FOUND and self.name not in reason:
            reason = "check the path of cdc.connect-url, which is usually empty"
        return CdcError(f"Kafka Connect at {url} responded with status {status}: {reason}")

    def _summary(self, text: str) -> str:
        return " ".join(redacted(text, self.settings).split())[:_MAX_ERROR_LENGTH]
