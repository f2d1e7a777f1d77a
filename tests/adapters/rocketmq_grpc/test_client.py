"""Importing and creating clients: without their side effects and known faults."""

import queue
from pathlib import Path

import pytest

from pragmatic_ddd_rocketmq_grpc import GrpcClientError, client
from pragmatic_ddd_rocketmq_grpc.client import (
    GRPC_CLIENT,
    REMOTING_CLIENT,
    load_client_library,
    shut_down,
)
from tests.support.script import run_program
from tests.support.shops.rocketmq_grpc import a_connection, an_event_manager

_PROGRAMS = "tests.adapters.rocketmq_grpc.programs.client"


def _installed(monkeypatch: pytest.MonkeyPatch, **versions: str) -> None:
    known = {name.replace("_", "-"): version for name, version in versions.items()}
    monkeypatch.setattr(client, "_version_of", known.get)


def test_the_import_leaves_logging_and_the_home_folder_alone(tmp_path: Path) -> None:
    result = run_program(
        f"{_PROGRAMS}:load_with_logging_configured", variables={"HOME": str(tmp_path)}
    )

    assert result.returncode == 0, result.stderr
    assert list(tmp_path.iterdir()) == []


def test_importing_the_adapter_does_not_import_the_client() -> None:
    result = run_program(f"{_PROGRAMS}:import_the_adapter")

    assert result.stdout.strip() == "[]", result.stderr


def test_loading_starts_no_thread() -> None:
    result = run_program(f"{_PROGRAMS}:count_threads")

    assert result.stdout.strip() == "1", result.stderr


def test_both_clients_in_one_environment_are_an_error_that_says_what_to_do(
    tmp_path: Path,
) -> None:
    """As an installer leaves it: what is found is the metadata of both."""
    metadata = tmp_path / "rocketmq_client_python-2.0.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(
        "Metadata-Version: 2.1\nName: rocketmq-client-python\nVersion: 2.0.0\n"
    )

    result = run_program(f"{_PROGRAMS}:start_with_both_clients", str(tmp_path))

    assert "are both installed" in result.stdout, result.stderr
    assert "uninstall both, then install the one that you use" in result.stdout


@pytest.mark.parametrize(
    ("versions", "advice"),
    [
        ({}, r'is not installed; .*pip install "\.\[rocketmq-grpc\]"'),
        ({"rocketmq_client_python": "2.0.0"}, "uninstall the first, then install the second"),
        ({"rocketmq_python_client": "5.1.1"}, "5.1.1 is installed: .*>=5.1.2,<5.2 is needed"),
        ({"rocketmq_python_client": "5.2.0"}, "5.2.0 is installed: .*>=5.1.2,<5.2 is needed"),
        ({"rocketmq_python_client": "6"}, "6 is installed: .*>=5.1.2,<5.2 is needed"),
    ],
)
def test_missing_or_incompatible_client_is_reported(
    versions: dict[str, str], advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    _installed(monkeypatch, **versions)

    with pytest.raises(GrpcClientError, match=advice):
        load_client_library()
    with pytest.raises(GrpcClientError, match=advice):
        an_event_manager("events").start()


def test_later_compatible_version_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    _installed(monkeypatch, rocketmq_python_client="5.1.10")

    assert load_client_library().producer is not None


def test_incomplete_client_raises_one_clear_error(monkeypatch: pytest.MonkeyPatch) -> None:
    import rocketmq

    monkeypatch.delattr(rocketmq, "SimpleConsumer")

    with pytest.raises(GrpcClientError, match=f"cannot import {GRPC_CLIENT}.*SimpleConsumer"):
        load_client_library()


def test_the_names_of_the_two_clients_are_easily_mixed_up() -> None:
    assert {GRPC_CLIENT, REMOTING_CLIENT} == {"rocketmq-python-client", "rocketmq-client-python"}


@pytest.mark.service("rocketmq-grpc")
def test_repeated_settings_do_not_make_the_proxy_close_the_connection() -> None:
    producer = a_connection().started_producer()
    responses = queue.SimpleQueue()
    producer.reset_setting = responses.put
    address = producer.client_configuration.rpc_endpoints
    try:
        for _ in range(200):
            producer.on_new_endpoints(address)  # opens a stream and sends the settings
            request = producer.sync_setting_req(address)
            producer.rpc_client.telemetry_write_async(address, request).result(30)
            responses.get(timeout=30)
        assert responses.empty()
    finally:
        shut_down(producer)
