"""Requests to a cluster's name servers, with failover, and to its brokers."""

import math
import ssl
import time
from collections.abc import Collection, Iterator, Mapping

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

_SUSPENSION_SECONDS = 10.0  # how long a name server that failed is not asked while another responds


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
    # When each name server last failed. Copies made with attrs.evolve share it.
    _failed_at: dict[Address, float] = attrs.field(factory=dict, eq=False, repr=False)

    def route(self, topic: str, *, expected: Collection[str] = ()) -> Route:
        """Return the first route that has all its masters, or else the one with the most.

        A restarted name server learns of each master and replica separately, within 30 s, so one
        name server's word that a master is missing is not enough.

        Args:
            topic: The topic.
            expected: The names of brokers that an earlier route had. A name server that has not
                heard from a broker at all omits it from an otherwise complete route.

        Raises:
            UnknownTopicError: Those that responded do not know the topic.
            RemotingError: None responded.
        """
        problems: list[str] = []
        partial_routes = []
        kind = RemotingError
        code = RequestCode.GET_ROUTEINFO_BY_TOPIC
        for name, response in self._ask_name_servers(code, {"topic": topic}, problems):
            if response.code != ResponseCode.SUCCESS:
                problems.append(f"{name}: {response.error}")
                if response.code == ResponseCode.TOPIC_NOT_EXIST:
                    kind = UnknownTopicError
                continue
            try:
                route = parse_route(response.body)
            except ValueError as error:
                problems.append(f"{name}: {_text(error)}")
                continue
            if not route.down and {broker.name for broker in route.masters}.issuperset(expected):
                return route
            partial_routes.append(route)
        if partial_routes:
            return max(partial_routes, key=lambda route: len(route.masters))
        raise kind(f"no route for topic {topic} ({'; '.join(problems)})")

    def broker_addresses(self) -> list[str]:
        """Return the brokers of the first name server that has any. A proxy lists none.

        Raises:
            RemotingError: No name server has a broker.
        """
        problems: list[str] = []
        code = RequestCode.GET_BROKER_CLUSTER_INFO
        for name, response in self._ask_name_servers(code, {}, problems):
            addresses = parse_broker_addresses(response.body)
            if addresses or response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                return addresses
            problems.append(f"{name} knows no broker")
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

        librocketmq never names the broker, so it cannot send there.
        """
        try:
            fields = {"topic": topic, "queueId": "0"}
            response = self._send(broker.address, RequestCode.GET_MAX_OFFSET, fields)
        except OSError, ValueError:
            return False
        return response.code == ResponseCode.VERSION_NOT_SUPPORTED and "bname" in response.remark

    def version_of(self, broker_address: Address) -> int:
        """Return the ``Response.version`` of a master or replica; 0 if it is unreachable.

        This needs no permission, because a denial has the version too.
        """
        try:
            return self._send(broker_address, RequestCode.GET_BROKER_CONFIG, {}).version
        except OSError, ValueError:
            return 0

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

    def _ask_name_servers(
        self, code: RequestCode, fields: Mapping[str, str], problems: list[str]
    ) -> Iterator[tuple[str, Response]]:
        """Yield each name server's address and response, and add failures to ``problems``.

        Those that failed before are asked last, because a silent one costs a whole timeout.
        """
        failed_at = self._failed_at.copy()
        has_response = False
        for address in sorted(self.name_servers.addresses, key=lambda server: server in failed_at):
            name = f"{address[0]}:{address[1]}"
            suspended_until = failed_at.get(address, -math.inf) + _SUSPENSION_SECONDS
            if has_response and time.monotonic() < suspended_until:
                problems.append(f"{name}: skipped after a recent failure")
                continue
            try:
                response = self._send(address, code, fields)
            except (OSError, ValueError) as error:
                self._failed_at[address] = time.monotonic()
                problems.append(f"{name}: {_text(error)}")
            else:
                self._failed_at.pop(address, None)
                has_response = True
                yield name, response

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
