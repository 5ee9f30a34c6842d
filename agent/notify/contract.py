"""The interface that notification destinations implement, and the error for a failed delivery."""

from typing import Protocol

from agent.notify.message import NoticeMessage


class NotSentError(Exception):
    """Raised when the delivery of a notification has failed or cannot be confirmed.

    The string form is `REASON (SUGGESTED FIX)`.
    """

    def __init__(self, reason: str, hint: str = "", *, output: str = "") -> None:
        super().__init__(f"{reason} ({hint})" if hint else reason)
        self.reason, self.hint = reason, hint
        self.output = output  # What the destination's script has printed.


class Destination(Protocol):
    """A notification destination, such as an SNS topic or a webhook. Its methods are never called
    concurrently.
    """

    async def warm_up(self) -> None:
        """Preload whatever the first delivery needs. Errors are ignored here, and `send` reports them
        later.
        """

    async def send(self, message: NoticeMessage) -> None:
        """Deliver a message, and return once the receiver has accepted it.

        Raise NotSentError if delivery fails or times out.
        """
