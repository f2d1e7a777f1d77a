"""The built-in consumer with TLS, namespaces, binary headers and manually created groups."""

import secrets

import pytest

from pragmatic_ddd_rocketmq_remoting.protocol import decode_response
from tests.adapters.rocketmq.deployments.group import MARKS, Group, wait_for
from tests.services import remoting
from tests.services.rocketmq import VERSION, VERSION_4
from tests.services.rocketmq_cluster import disposable_cluster
from tests.support.shops.events import OrderPlaced

pytestmark = MARKS


def _set_up_response(request_code, frame):
    """Replace the parser of the set-up requests, which reads only JSON headers."""
    response = decode_response(frame)
    if response.code != 0:
        raise remoting.RemotingError(request_code, response.code, response.remark)
    return remoting.Response(response.fields, response.body)


@pytest.fixture(scope="module", params=[VERSION_4, VERSION])
def cluster(request, tmp_path_factory, certificate):
    """Has all the settings at once, because servers start slowly. Clients may omit TLS."""
    options = (
        f"-Dtls.test.mode.enable=false -Dtls.server.certPath={certificate} "
        f"-Dtls.server.keyPath={certificate.with_suffix('.key')} -Drocketmq.serialize.type=ROCKETMQ"
    )
    folder = tmp_path_factory.mktemp("rocketmq-cluster")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("JAVA_TOOL_OPTIONS", options)
        patch.setattr(remoting, "_response", _set_up_response)
        with disposable_cluster(folder, request.param) as cluster:
            cluster.add_broker("broker-a", {"autoCreateSubscriptionGroup": "false"})
            yield cluster


def test_tls_carries_handovers_and_large_bodies(cluster, certificate):
    # Sizes around a TLS record's 16 KiB could leave decrypted bytes that no selector reports.
    sizes = [4_000_000, 16_000, 17_000, 3_000_000, 66_000, 4_000_000, 2]
    notes = [secrets.token_hex(size // 2) for size in sizes]
    received = []
    with Group(cluster, tls=True, tls_ca_file=certificate) as group:
        cluster.create_group(group.name)
        member = group.member()
        member.register_subscriber("notes", OrderPlaced, lambda event: received.append(event.note))
        with member:
            for note in notes:
                group.publish(OrderPlaced(aggregate_id="order-1", note=note))
            wait_for(lambda: received == notes, "the large events")

        group.hand_over()

        assert group.verify() == 0


@pytest.mark.parametrize("style", [{"namespace": "tenant"}, {"prefix": "tenant%"}], ids="".join)
def test_a_group_in_a_namespace_hands_over_and_writes_dead_letters(cluster, style):
    with Group(cluster, **style) as group:
        cluster.create_group(group.name)

        group.dead_letter()
        group.hand_over()

        assert group.verify() == 0
        group.wait_until_committed()


def test_requests_with_binary_headers_are_served(cluster, caplog):
    with Group(cluster) as group:
        cluster.create_group(group.name)
        group.hand_over()

        assert "Rebalance OK" in cluster.mqadmin("consumerStatus", "-g", group.name)
        assert group.verify() == 0
        assert "cannot" not in caplog.text


def test_a_missing_group_is_reported_until_it_is_created(cluster, caplog, record_property):
    with Group(cluster) as group:
        member = group.join("only")
        group.publish_rounds(3)
        wait_for(lambda: "run `pragmatic-ddd topics create`" in caplog.text, "the advice")
        assert member.check_health().is_live
        assert not member.check_health().is_ready

        cluster.create_group(group.name)

        record_property("seconds", wait_for(lambda: group.journal, "the first event"))
        assert group.verify() == 0
        assert member.check_health().is_ready
