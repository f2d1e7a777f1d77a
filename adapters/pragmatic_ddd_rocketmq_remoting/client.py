"""Requests to a cluster's name servers, with failover, and to its brokers."""

import ssl
from collections.abc import Collection, Mapping

import attrs

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_rocketmq_remoting.connection import Address, request
from pragmatic_ddd_rocketmq_remoting.protocol import (
    Credentials,
    RequestCode,
    Response,
    ResponseCode,
    encode_request,
)
from pragmatic_ddd_rocketmq_remoting.routes import (
    Broker,
    NameServers,
    Route,
    parse_broker_addresses,
    parse_route,
)


class RemotingError(InfrastructureError):
    """A server is unreachable, rejected a request, or sent an invalid response."""

    retryable = True


class UnknownTopicError(RemotingError):
    """No live broker has the topic."""


@attrs.frozen(kw_only=True)
class Client:
    """The settings of requests to one cluster. It holds no connection, and is thread-safe.

    Attributes:
        name_servers: Name servers, or the remoting ports of proxies in cluster mode.
        timeout_seconds: The time allowed for each request.
        credentials: The account, if any.
        tls: The TLS settings, or ``None`` for plain TCP.
        namespace: The namespace of a hosted service. Apache's servers ignore it.
    """

    name_servers: NameServers
    timeout_seconds: float
    credentials: Credentials | None = None
    tls: ssl.SSLContext | None = None
    namespace: str = ""

    def route(self, topic: str) -> Route:
        """Return the route from the first name server that has one.

        Raises:
            UnknownTopicError: Those that responded do not know the topic.
            RemotingError: None responded.
        """
        problems, kind = [], RemotingError
        for host, port in self.name_servers.addresses:
            try:
                found = self._send(
                    (host, port), RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": topic}
                )
                if found.code == ResponseCode.SUCCESS:
                    return parse_route(found.body)
            except (OSError, ValueError) as error:
                problems.append(f"{host}:{port}: {_text(error)}")
            else:
                problems.append(f"{host}:{port}: {found.error}")
                kind = UnknownTopicError if found.code == ResponseCode.TOPIC_NOT_EXIST else kind
        raise kind(f"no route for topic {topic} ({'; '.join(problems)})")

    def broker_addresses(self) -> list[str]:
        """Return the brokers of the first name server that has any. A proxy lists none.

        Raises:
            RemotingError: No name server has a broker.
        """
        problems = []
        for host, port in self.name_servers.addresses:
            try:
                found = self._send((host, port), RequestCode.GET_BROKER_CLUSTER_INFO, {})
            except (OSError, ValueError) as error:
                problems.append(f"{host}:{port}: {_text(error)}")
                continue
            addresses = parse_broker_addresses(found.body)
            if addresses or found.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                return addresses
            problems.append(f"{host}:{port} knows no broker")
        raise RemotingError(f"name server {'; name server '.join(problems)}")

    def request(
        self, broker: Broker, code: RequestCode, fields: Mapping[str, str], body: bytes = b""
    ) -> Response:
        """Return a broker's response, whatever its code, or raise ``RemotingError``."""
        try:
            return self._send(broker.address, code, _for_broker(broker, fields), body)
        except (OSError, ValueError) as error:
            raise RemotingError(f"cannot reach {broker}: {_text(error)}") from error

    def call(
        self,
        broker: Broker,
        code: RequestCode,
        fields: Mapping[str, str],
        body: bytes = b"",
        *,
        allowed: Collection[int] = (),
    ) -> Response:
        """Like ``request``, but also raise unless the code is success or ``allowed``."""
        response = self.request(broker, code, fields, body)
        if response.code == ResponseCode.SUCCESS or response.code in allowed:
            return response
        hint = "; check the access key, the secret key and the account's permissions"
        raise RemotingError(
            f"{broker} rejected {code.name} ({response.error}){hint if response.is_denied else ''}"
        )

    def needs_broker_name(self, broker: Broker, topic: str) -> bool:
        """Return whether a proxy is in front of a broker, and rejects requests that do not name it.

        librocketmq never names the broker, so it can neither send nor consume there.
        """
        try:
            fields = {"topic": topic, "queueId": "0"}
            response = self._send(broker.address, RequestCode.GET_MAX_OFFSET, fields)
        except (OSError, ValueError):
            return False
        return response.code == ResponseCode.VERSION_NOT_SUPPORTED and "bname" in response.remark

    def frame(
        self,
        broker: Broker,
        code: RequestCode,
        fields: Mapping[str, str],
        body: bytes,
        request_id: int,
    ) -> bytes:
        """Return a request to a broker, for a caller that has its own connection."""
        fields = self._in_namespace(_for_broker(broker, fields))
        return encode_request(code, fields, body, self.credentials, request_id)

    def _in_namespace(self, fields: Mapping[str, str]) -> Mapping[str, str]:
        return {**fields, "ns": self.namespace, "nsd": "true"} if self.namespace else fields

    def _send(
        self, address: Address, code: RequestCode, fields: Mapping[str, str], body: bytes = b""
    ) -> Response:
        return request(
            address,
            code,
            self._in_namespace(fields),
            body=body,
            timeout_seconds=self.timeout_seconds,
            credentials=self.credentials,
            tls=self.tls,
        )


def _for_broker(broker: Broker, fields: Mapping[str, str]) -> Mapping[str, str]:
    """Add the name of the broker to which a proxy forwards the request."""
    return {**fields, "bname": broker.name}


def _text(error: Exception) -> str:
    return str(error) or type(error).__name__
