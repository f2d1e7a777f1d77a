"""Probes a worker's ``/healthz`` from a thread, so that it continues while a fault is injected."""

import threading
import urllib.error
import urllib.request

_INTERVAL_SECONDS = 0.5
# Longer than an orchestrator's default, so that a busy machine does not fail a probe.
_TIMEOUT_SECONDS = 10


class LivenessProbe:
    """Starts probing at once.

    Attributes:
        failures: The response or the error of each failed probe.
    """

    def __init__(self, port: int) -> None:
        self.failures: list[str] = []
        self._url = f"http://127.0.0.1:{port}/healthz"
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._probe, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def _probe(self) -> None:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        while not self._stopped.wait(_INTERVAL_SECONDS):
            try:
                opener.open(self._url, timeout=_TIMEOUT_SECONDS).close()
            except urllib.error.HTTPError as error:
                with error:
                    self.failures.append(error.read().decode().strip())
            except Exception as error:  # noqa: BLE001  # any probe without a response has failed
                self.failures.append(repr(error))
