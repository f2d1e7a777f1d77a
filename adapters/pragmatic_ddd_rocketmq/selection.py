"""Chooses between the native client and the built-in sender."""

import functools
import logging
from typing import TypeAlias

from pragmatic_ddd.application.diagnosis import Finding, Severity
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_rocketmq.client import NativeLibrary, configured_library, load_native_library
from pragmatic_ddd_rocketmq.config import RocketMqConfig, remoting_client
from pragmatic_ddd_rocketmq.errors import NativeLibraryError
from pragmatic_ddd_rocketmq.producer import NativeProducer
from pragmatic_ddd_rocketmq.sender import BuiltinSender

_logger = logging.getLogger(__name__)

Producer: TypeAlias = NativeProducer | BuiltinSender

_GRPC_ADVICE = (
    "use the gRPC adapter, which needs RocketMQ 5 but no native library "
    "(pragmatic-ddd[rocketmq-grpc]; RocketMqGrpcEventManager or a rocketmq+grpc:// URL)"
)


def requires_builtin(config: RocketMqConfig) -> bool:
    """Return whether the settings alone select the built-in sender."""
    return config.sender == "builtin" or config.tls or bool(config.namespace)


def started_producer(config: RocketMqConfig) -> Producer:
    """Return the producer that ``config.sender`` selects.

    Raises:
        ConfigurationError: A TLS file cannot be loaded.
        NativeLibraryError: The library is required or configured, but cannot be loaded.
        RocketMqStartError: The native producer did not start.
    """
    library = _sender_library(config)
    if library is None:
        return BuiltinSender(remoting_client(config), config.producer_group)
    producer = NativeProducer(
        library=library,
        name_servers=config.name_servers,
        group=config.producer_group,
        send_timeout=config.send_msg_timeout,
        credentials=config.credentials,
    )
    producer.start()
    return producer


def consumer_library(config: RocketMqConfig) -> NativeLibrary:
    """Load the library for subscribers.

    Raises:
        ConfigurationError: The native consumer does not support a setting.
        NativeLibraryError: The library cannot be loaded.
    """
    if config.tls or config.namespace:
        setting = "rocketmq.tls" if config.tls else "rocketmq.namespace"
        raise ConfigurationError([f"{setting}: not supported with subscribers; {_GRPC_ADVICE}"])
    try:
        return load_native_library(config.library_path, config.log_folder_path)
    except NativeLibraryError as error:
        raise NativeLibraryError(
            f"subscribers need librocketmq on a rocketmq:// URL. Either {_GRPC_ADVICE}, or set up "
            f"both the native library and its client: {error}"
        ) from error


def consumer_defects(library: NativeLibrary) -> list[Finding]:
    """Return a warning if the library's consumer can lose or stall events."""
    if library.has_consumer_fixes:
        return []
    problem = (
        f"librocketmq up to release 2.2.0 can lose or stall events ({library.version_text}). It "
        "can acknowledge a queue's last event during its handler, so the event is lost if the "
        "process stops before it succeeds. It can also stop reading a queue after a rebalance"
    )
    fix = f"build rocketmq-client-cpp from its master branch, or {_GRPC_ADVICE}"
    return [Finding(check="subscribers", severity=Severity.WARNING, problem=problem, fix=fix)]


def _sender_library(config: RocketMqConfig) -> NativeLibrary | None:
    if requires_builtin(config):
        return None
    try:
        return load_native_library(config.library_path, config.log_folder_path)
    except NativeLibraryError as error:
        if config.sender == "native" or configured_library(config.library_path):
            raise
        _log_fallback(str(error))
        return None


@functools.cache  # once per process
def _log_fallback(reason: str) -> None:
    _logger.info("publishing with the built-in sender, which needs no native library")
    _logger.debug("the native client was not loaded: %s", reason)
