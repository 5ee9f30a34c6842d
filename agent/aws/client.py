"""botocore, held in one place: making a client and calling it.

A call is sent once. botocore makes one attempt (total_max_attempts), and lets urllib3 make one: a pooled
connection that the server has closed is opened anew before anything is sent, one that breaks later ends
the call.

Importing this and making a client take some tenths of a second: agent.aws.session does both in a thread.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Collection, Mapping
from typing import Any

from botocore.awsrequest import AWSPreparedRequest
from botocore.response import StreamingBody

from agent.aws.credentials import KeptCredentials
from agent.aws.error_mapping import in_our_words
from agent.aws.guard import CallGuard, GuardedBody
from agent.aws.setup import CallLimits, new_session
from recovery_kits.contract import Authority

LONGEST_BODY = 65_536  # bytes


class Client:
    """A service's blocking client; several threads may call it at once."""

    def __init__(self, service: str, region: str, credentials: KeptCredentials, limits: CallLimits) -> None:
        """Raises AwsError, also when there are no credentials."""
        self._service, self._role = service, credentials.role
        self._thread = threading.local()  # .guard: of the call that the thread is making
        credentials.get_frozen_credentials()
        with in_our_words(service, "make a client", self._role):
            session = new_session()
            session.register_component("credential_provider", credentials)
            self._client = session.create_client(service, region, config=limits.config())
        self._client.meta.events.register("before-send", self._before_send)
        _read_certificates_once(self._client)

    @property
    def endpoint(self) -> str:
        """Where the calls go, e.g. https://ec2.ap-northeast-1.amazonaws.com."""
        return str(self._client.meta.endpoint_url)

    def takes(self, method: str) -> Collection[str]:
        """The names of the parameters that e.g. "describe_volumes" knows."""
        meta = self._client.meta
        shape = meta.service_model.operation_model(meta.method_to_api_mapping[method]).input_shape
        return frozenset(shape.members) if shape else frozenset()

    def call(
        self, method: str, parameters: Mapping[str, Any], authority: Authority | None = None
    ) -> dict[str, Any]:
        """Call e.g. "replace_route"; raises AwsError. Blocks for connect and read time-out at most, mostly:
        slow DNS and a reply that trickles in are bounded by nothing here.

        Where AWS streams a "Body", its first LONGEST_BODY bytes are read, and the rest is left.
        With `authority` it isn't sent unless that lasts still: the error's kind is NO_AUTHORITY then.
        """
        operation = self._client.meta.method_to_api_mapping[method]
        self._thread.guard = CallGuard(operation, authority) if authority else None
        with in_our_words(self._service, operation, self._role):
            answer: dict[str, Any] = getattr(self._client, method)(**parameters)
            if isinstance(body := answer.get("Body"), StreamingBody):
                with contextlib.closing(body):
                    answer["Body"] = body.read(LONGEST_BODY)
            return answer

    def close(self) -> None:
        """Drop the pooled connections."""
        self._client.close()

    def _before_send(self, request: AWSPreparedRequest, **_: object) -> None:
        """Called by botocore in the thread of the call, when the request is signed and goes out next."""
        guard: CallGuard | None = self._thread.guard
        if guard is not None:
            guard()
            sent = request.body.encode() if isinstance(request.body, str) else request.body
            assert isinstance(sent, bytes | bytearray), "what changes something has parameters"
            body = GuardedBody(bytes(sent), guard)
            request.body = body  # type: ignore[assignment]  # urllib3 takes whatever can be iterated over


def _read_certificates_once(client: Any) -> None:
    """Else botocore reads all trusted certificates again for each connection: 50 ms of processor time.

    A failover opens one for each route table. No setting changes that, so this uses botocore's private names;
    with a version that has other ones, connections are only slower.
    """
    with contextlib.suppress(AttributeError, KeyError):
        connections = client._endpoint.http_session  # noqa: SLF001
        context = connections._manager.connection_pool_kw["ssl_context"]  # noqa: SLF001
        read, reading = functools.cache(context.load_verify_locations), threading.Lock()

        def read_once(*places: str | None, **named: str | None) -> None:
            with reading:
                read(*places, **named)

        context.load_verify_locations = read_once
        connections._get_ssl_context = lambda: context  # noqa: SLF001 (for those by a proxy)
