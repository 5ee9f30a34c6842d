"""Exceptions raised by the API client. Each carries a message and a hint about the next step."""


class ApiError(Exception):
    """An error response from the agent.

    `text` gives the reason. `hint` suggests the next step and may be empty.
    """

    def __init__(self, text: str, hint: str = "") -> None:
        super().__init__(text)
        self.text, self.hint = text, hint


class NotOffered(ApiError):  # noqa: N818
    """The running agent does not implement the requested operation.

    This happens when the package was upgraded, so that `kage` is new, but the agent has not been restarted
    yet.
    """


class Unreachable(ApiError):  # noqa: N818
    """No valid response was received from the agent. A command may or may not have been executed."""


class AgentTimeoutError(ApiError):
    """The agent abandoned the request, because it took too long or because the agent is stopping."""
