"""A tracer provider that records spans in memory, and is global for one test."""

import secrets

import pytest

pytest.importorskip("opentelemetry.sdk")

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.adapters.app.shop import FAST_RETRIES, database
from tests.support import servers
from tests.support.waiting import eventually


class Traces:
    def __init__(self):
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))

    def request(self, **options):
        return self.provider.get_tracer("test").start_as_current_span("request", **options)

    def spans(self, operation):
        spans = self.exporter.get_finished_spans()
        return [span for span in spans if span.name.partition(" ")[0] == operation]

    def wait_for(self, operation, count=1):
        eventually(lambda: len(self.spans(operation)) >= count)
        return self.spans(operation)


@pytest.fixture
def local_traces():
    return Traces()


@pytest.fixture
def traces(local_traces, monkeypatch):
    # set_tracer_provider() works only once in a process.
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", local_traces.provider)
    return local_traces


@pytest.fixture
def broker(request):
    """The arguments of an application on a new topic."""
    name = f"traces-{secrets.token_hex(6)}"
    arguments = {"topic": name, "group": name, "settings": FAST_RETRIES}
    if request.param is None:
        yield {}
    elif request.param == "kafka":
        from tests.support.shops.kafka import Topics

        Topics(servers.kafka_bootstrap()).create(name, f"{name}-dead-letter", partitions=1)
        yield arguments | {"broker": f"kafka://{servers.kafka_bootstrap()}"}
    else:
        import redis

        yield arguments | {"broker": servers.redis_url()}
        with redis.Redis.from_url(servers.redis_url()) as client:
            for key in client.scan_iter(f"*{name}*"):
                client.delete(key)


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


@pytest.fixture
def other_engine(tmp_path_factory):
    with database("sqlite", tmp_path_factory.mktemp("other")) as engine:
        yield engine
