"""A notification destination that posts JSON over HTTP, with an HMAC signature if a secret is configured."""

from __future__ import annotations

import hmac
import http.client
from http import HTTPStatus

from agent.config.schema.notify import WebhookParameters
from agent.notify.connection import (
    AbortableConnection,
    describe_connection_error,
    run_with_connection,
    tls_context,
)
from agent.notify.contract import NotSentError
from agent.notify.message import NoticeMessage
from agent.notify.secretfile import read_secret
from agent.system.blocking import BlockingRunner

SIGNATURE_HEADER = (
    "X-Kagemusha-Signature"  # The value is `sha256=HEX`, the HMAC-SHA256 (RFC 2104) of the body.
)
_HINTS_BY_STATUS = {
    401: "check that the agent and the receiver use the same secret",
    403: "check that the agent and the receiver use the same secret",
    404: "correct the destination's `url`",
}


class WebhookDestination:
    """A notification destination that posts each message to one URL.

    Redirects are not followed, because signed requests are meant only for the configured URL.
    """

    def __init__(self, parameters: WebhookParameters) -> None:
        self._parameters = parameters
        self._timeout_s = parameters.limit_ms / 1_000
        self._threads = BlockingRunner("the server", timeout_s=self._timeout_s, max_pending=1)

    async def warm_up(self) -> None:
        """Do nothing, because a webhook has nothing to preload."""

    async def send(self, message: NoticeMessage) -> None:
        """Post a message as JSON. Raise NotSentError unless the response has a 2xx status."""
        body = message.json()
        try:
            status = await run_with_connection(
                self._threads, self._timeout_s, lambda connection: self._post(connection, body)
            )
        except (OSError, http.client.HTTPException) as error:
            reason = (
                describe_connection_error(error)
                if isinstance(error, OSError)
                else f"the webhook receiver sent no valid HTTP response ({type(error).__name__})"
            )
            # Do not chain the original error, because it may quote the URL, which can contain a secret.
            raise NotSentError(f"the webhook request failed: {reason}") from None
        if not 200 <= status < 300:
            phrase = HTTPStatus(status).phrase if status in set(HTTPStatus) else "unknown"
            hint = (
                "set `url` to the target of the redirect"
                if 300 <= status < 400
                else _HINTS_BY_STATUS.get(status, "")
            )
            raise NotSentError(f"the webhook receiver returned HTTP {status} ({phrase})", hint)

    def _post(self, transport: AbortableConnection, body: bytes) -> int:
        """Post `body` and return the HTTP status code. This method blocks and runs in a worker thread."""
        url = self._parameters.parts
        headers = {"Host": url.netloc, "Content-Type": "application/json", "User-Agent": "kagemusha"}
        if self._parameters.secret_file is not None:
            secret = read_secret(self._parameters.secret_file)
            headers[SIGNATURE_HEADER] = f"sha256={hmac.digest(secret.encode(), body, 'sha256').hex()}"
        target = (url.path or "/") + (f"?{url.query}" if url.query else "")
        connection = _Connection(transport, self._parameters)
        try:
            connection.request("POST", target, body, {**headers, "Connection": "close"})
            with connection.getresponse() as response:
                # The response body is not read, because it is not needed and may be endless.
                return response.status
        finally:
            connection.close()


class _Connection(http.client.HTTPConnection):
    def __init__(self, transport: AbortableConnection, parameters: WebhookParameters) -> None:
        url = parameters.parts
        self._is_tls = url.scheme == "https"
        super().__init__(url.hostname or "", url.port or (443 if self._is_tls else 80))
        self._transport, self._ca_file = transport, parameters.ca_file

    def connect(self) -> None:
        context = tls_context(self._ca_file) if self._is_tls else None
        self.sock = self._transport.open(self.host, self.port, context)
