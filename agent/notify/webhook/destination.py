"""A notification destination that posts JSON over HTTP, in the agent's own format or in that of a vendor."""

import hmac
import http.client
from collections.abc import Callable
from http import HTTPStatus

from agent.config.schema.notify import WebhookFormat, WebhookParameters
from agent.notify.connection import (
    AbortableConnection,
    describe_connection_error,
    run_with_connection,
    tls_context,
)
from agent.notify.contract import NotSentError
from agent.notify.message import NoticeMessage
from agent.notify.secretfile import read_routing_key, read_secret
from agent.notify.webhook.formats import encode_pagerduty, encode_slack, encode_teams
from agent.system.blocking import BlockingRunner

SIGNATURE_HEADER = (
    "X-Kagemusha-Signature"  # The value is `sha256=HEX`, the HMAC-SHA256 (RFC 2104) of the body.
)
_ENCODERS: dict[WebhookFormat, Callable[[NoticeMessage], bytes]] = {
    "json": NoticeMessage.json,
    "slack": encode_slack,
    "teams": encode_teams,
}
_WRONG_URL = {404: "correct the destination's `url`"}
_HINTS: dict[WebhookFormat, dict[int, str]] = {
    "json": _WRONG_URL
    | dict.fromkeys((401, 403), "check that the agent and the receiver use the same secret"),
    "slack": dict.fromkeys((403, 404, 410), "check `url`, and that the webhook and its channel are active"),
    "teams": _WRONG_URL | dict.fromkeys((401, 403), "check `url`, and that anyone may trigger the workflow"),
    "pagerduty": _WRONG_URL | {400: "check the integration key in `secret_file`"},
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
        """Post a message in the configured format. Raise NotSentError unless each response is a 2xx."""
        try:
            await run_with_connection(
                self._threads, self._timeout_s, lambda connection: self._deliver(connection, message)
            )
        except (OSError, http.client.HTTPException) as error:
            reason = (
                describe_connection_error(error)
                if isinstance(error, OSError)
                else f"the webhook receiver sent no valid HTTP response ({type(error).__name__})"
            )
            # Do not chain the original error, because it may quote the URL, which can contain a secret.
            raise NotSentError(f"the webhook request failed: {reason}") from None

    def _deliver(self, transport: AbortableConnection, message: NoticeMessage) -> None:
        """Make the requests for a message. This method blocks and runs in a worker thread."""
        secret_file, body_format = self._parameters.secret_file, self._parameters.format_used
        if body_format == "pagerduty":
            assert secret_file is not None
            for event in encode_pagerduty(message, read_routing_key(secret_file)):
                self._check_status(self._post(transport, event, {}))
            return
        body, headers = _ENCODERS[body_format](message), {}
        if secret_file is not None:
            secret = read_secret(secret_file)
            headers[SIGNATURE_HEADER] = f"sha256={hmac.digest(secret.encode(), body, 'sha256').hex()}"
        self._check_status(self._post(transport, body, headers))

    def _check_status(self, status: int) -> None:
        if not 200 <= status < 300:
            phrase = HTTPStatus(status).phrase if status in set(HTTPStatus) else "unknown"
            hint = (
                "set `url` to the target of the redirect"
                if 300 <= status < 400
                else _HINTS[self._parameters.format_used].get(status, "")
            )
            raise NotSentError(f"the webhook receiver returned HTTP {status} ({phrase})", hint)

    def _post(self, transport: AbortableConnection, body: bytes, extra_headers: dict[str, str]) -> int:
        """Post `body` and return the HTTP status code."""
        url = self._parameters.parts
        headers = {"Host": url.netloc, "Content-Type": "application/json", "User-Agent": "kagemusha"}
        target = (url.path or "/") + (f"?{url.query}" if url.query else "")
        connection = _Connection(transport, self._parameters)
        try:
            connection.request("POST", target, body, {**headers, **extra_headers, "Connection": "close"})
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
