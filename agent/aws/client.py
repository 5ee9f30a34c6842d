"""A blocking wrapper around a botocore client.

Each request is sent at most once, because botocore (`total_max_attempts`) and urllib3 each make a single
attempt. A pooled connection that the server has closed is reopened before anything is sent. If the connection
breaks after that, the call fails.

Importing this module and creating a client take a few hundred milliseconds, so `agent.aws.session` does both
in a worker thread.
"""

import contextlib
import functools
import threading
from collections.abc import Collection, Mapping
from typing import Any

from botocore.awsrequest import AWSPreparedRequest
from botocore.response import StreamingBody

from agent.aws.credentials import CachedCredentials, naming_source
from agent.aws.error_mapping import translate_errors
from agent.aws.guard import CallGuard, GuardedBody
from agent.aws.setup import CallLimits, new_session
from agent.aws.transport import Transport
from recovery_kits.contract import Authority

MAX_BODY_BYTES = 65_536


class Client:
    """A thread-safe, blocking client for one AWS service."""

    def __init__(self, service: str, region: str, credentials: CachedCredentials, limits: CallLimits) -> None:
        """Create the botocore client. Raise AwsError if that fails or if no credentials are available."""
        self._service, self._role, self._credentials = service, credentials.role, credentials
        self._thread_local = (
            threading.local()
        )  # `guard` is the CallGuard of this thread's current call, or None.
        credentials.get_frozen_credentials()
        with translate_errors(service, "make a client", self._role):
            session = new_session()
            session.register_component("credential_provider", credentials)
            self._client = session.create_client(service, region, config=limits.config())
            self.transport = Transport(self._client, limits)
        self._client.meta.events.register("before-send", self._before_send)
        _read_certificates_once(self._client)

    @property
    def endpoint(self) -> str:
        """Return the endpoint URL, such as https://ec2.ap-northeast-1.amazonaws.com."""
        return str(self._client.meta.endpoint_url)

    def parameter_names(self, method: str) -> Collection[str]:
        """Return the names of the parameters that an API method, such as "describe_volumes", accepts."""
        meta = self._client.meta
        shape = meta.service_model.operation_model(meta.method_to_api_mapping[method]).input_shape
        return frozenset(shape.members) if shape else frozenset()

    def call(
        self, method: str, parameters: Mapping[str, Any], authority: Authority | None = None
    ) -> dict[str, Any]:
        """Call an API method, such as "replace_route", and return its response. Raise AwsError on failure.

        The call normally blocks for at most the connect timeout plus the read timeout. A second address
        and a response that arrives very slowly can take longer, so the caller needs an overall timeout.

        A streamed "Body" is replaced by its first `MAX_BODY_BYTES` bytes, and the rest is discarded. If
        `authority` is given and has expired, the request is not sent and the error's kind is NO_AUTHORITY.
        """
        operation = self._client.meta.method_to_api_mapping[method]
        self._thread_local.guard = CallGuard(operation, authority) if authority else None
        with naming_source(self._credentials), translate_errors(self._service, operation, self._role):
            response: dict[str, Any] = getattr(self._client, method)(**parameters)
            if isinstance(body := response.get("Body"), StreamingBody):
                with contextlib.closing(body):
                    response["Body"] = body.read(MAX_BODY_BYTES)
            return response

    def close(self) -> None:
        """Close the pooled connections, and abort the calls in progress."""
        self.transport.close()
        self._client.close()

    def _before_send(self, request: AWSPreparedRequest, **_: object) -> None:
        """Check the call's authority now, and again when the request body is transmitted.

        botocore calls this hook in the calling thread, after it has signed the request and before it sends
        it.
        """
        guard: CallGuard | None = self._thread_local.guard
        if guard is not None:
            guard()
            payload = request.body.encode() if isinstance(request.body, str) else request.body
            assert isinstance(payload, bytes | bytearray), "a mutating request must have a body"
            body = GuardedBody(bytes(payload), guard)
            request.body = body  # type: ignore[assignment]  # urllib3 accepts any iterable as a body.


def _read_certificates_once(client: Any) -> None:
    """Make a botocore client load the trusted CA certificates only once.

    By default, botocore reloads them for every connection, which costs 50 ms of CPU time, and a failover
    opens one connection per route table. No setting changes this, so the function patches private attributes
    of botocore. If a botocore version lacks them, the only effect is that connections are slower.
    """
    with contextlib.suppress(AttributeError, KeyError):
        connections = client._endpoint.http_session  # noqa: SLF001
        context = connections._manager.connection_pool_kw["ssl_context"]  # noqa: SLF001
        load, lock = functools.cache(context.load_verify_locations), threading.Lock()

        def load_once(*args: str | None, **kwargs: str | None) -> None:
            with lock:
                load(*args, **kwargs)

        context.load_verify_locations = load_once
        connections._get_ssl_context = lambda: context  # noqa: SLF001 (for connections through a proxy)
