"""No fix changes a topic that the service only reads. Each broker adapter inherits these tests."""

import ast
import inspect
import re
import secrets

import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Application
from tests.services import remoting
from tests.services.admin import has_route
from tests.services.rocketmq import broker_port
from tests.support.brokers.catalogue import broker
from tests.support.waiting import wait_for

_PATIENCE_SECONDS = 60
_TOOLS = re.compile(r"mqadmin|kafka-[\w-]+\.sh|redis-cli|rabbitmqctl|topics create")
_WITHOUT_TOPIC = {"Finding", "MissingResource", "_error", "_warning"}
_NAMES_A_TOPIC = re.compile(r"\{(topic|stream)\}|topic \{")


class Paid(DomainEvent, name="ownership.paid"):
    pass


class TopicOwnershipTests:
    """Compares what the owner and a reader of the same faulty topics are told.

    Attributes:
        over: A name from ``tests/support/brokers``.
        modules: The modules with the broker's checks.
        settings: More settings of both services.
    """

    over: str
    modules: tuple
    settings = ()

    def faulty_topics(self, prefix: str) -> dict[str, bool]:
        """Give each of some topics a fault, and return whether consumers can still read it."""
        raise NotImplementedError

    def test_a_reader_is_sent_to_the_owner_who_gets_the_repair(self, tmp_path):
        prefix = f"owned-{secrets.token_hex(5)}"
        readable = self.faulty_topics(prefix)
        reader = self._service(tmp_path, f"{prefix}-reader", reads=list(readable))
        wait_for(lambda: all(_findings(reader, readable).values()), _PATIENCE_SECONDS, "the faults")

        for topic, findings in _findings(reader, readable).items():
            for finding in findings:
                assert "ask its owner" in finding.fix
                assert not _TOOLS.search(finding.fix)
                assert finding.severity == "warning" or not readable[topic], finding
            owned = _findings(self._service(tmp_path, topic), [topic])[topic]
            assert not any("owner" in finding.fix for finding in owned)
            if not readable[topic]:
                assert _has_error(findings) is _has_error(owned)

        for result in reader.create_topics():
            assert ("only reads" in result.detail) is (result.name in readable), result
            if result.name in readable:
                assert not _TOOLS.search(result.detail)
                assert result.status != "failed" or not readable[result.name], result
                assert ("check its name" in result.detail) is (result.status == "missing")
                assert result.status != "created"

    def test_every_check_of_a_topic_says_which_topic_it_is_about(self):
        """This also covers the checks that need a cluster, and those that are added later."""
        trees = [ast.parse(inspect.getsource(module)) for module in self.modules]
        nodes = [node for tree in trees for node in ast.walk(tree)]
        of_topics = [
            node
            for node in nodes
            if isinstance(node, ast.FunctionDef) and _NAMES_A_TOPIC.search(ast.unparse(node))
        ]

        assert of_topics
        for function in of_topics:
            statements = (node for statement in function.body for node in ast.walk(statement))
            names = {node.id for node in statements if isinstance(node, ast.Name)}
            assert not names & _WITHOUT_TOPIC, f"{function.name} must return a TopicFinding"

    def _service(self, folder, name, reads=None):
        over = broker(self.over)
        app = Application.service(
            f"{name}-group",
            sa.create_engine(f"sqlite:///{folder}/{name}.db", poolclass=sa.NullPool),
            metadata=sa.MetaData(),
            events=[Paid],
            broker=over.url,
            topic=name,
            settings={**over.settings, **dict(self.settings)},
        )
        if reads:
            app.subscriber("ledger", event_type=Paid, topic=reads)(lambda _: None)
        app.store.table.metadata.create_all(app.engine)
        return app


class RocketMqTopicOwnershipTests(TopicOwnershipTests):
    """The faults of RocketMQ's topics. They have no message type, which is one more for gRPC."""

    def faulty_topics(self, prefix):
        for name, read_queues, permission in (("drained", "2", "4"), ("half-read", "1", "6")):
            fields = {
                "topic": f"{prefix}-{name}",
                "defaultTopic": "TBW102",
                "topicFilterType": "SINGLE_TAG",
                "readQueueNums": read_queues,
                "writeQueueNums": "2",
                "perm": permission,
            }
            remoting.request(broker_port(), remoting.RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
            wait_for(lambda name=name: has_route(f"{prefix}-{name}"), _PATIENCE_SECONDS, "a route")
        return {f"{prefix}-drained": True, f"{prefix}-half-read": False, f"{prefix}-missing": False}


def _findings(app, topics):
    """Return the findings of all checks that mention each topic."""
    findings = [found for result in app.run_checks() for found in result.findings]
    return {
        topic: [
            found
            for found in findings
            if re.search(rf"{topic}(?![\w-])", f"{found.problem} {found.fix}")
        ]
        for topic in topics
    }


def _has_error(findings):
    return any(finding.severity == "error" for finding in findings)
