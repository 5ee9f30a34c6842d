"""The interface of a fencing method, which powers off another node and confirms that it is off (STONITH).

Invariants:
- A method returns only with positive evidence that the node has stopped. An empty, throttled or missing
  response is never evidence.
- Fencing is idempotent. A call may be cancelled at any await and repeated, and fencing a node that is already
  off succeeds.
- Powering off and confirming end within the method's own timeout, even if a request hangs. Powering the node
  on again for a reboot may take additional time.
- A method never targets the node that it runs on. For that, see `agent.fencing.self_fence`.
"""

from typing import Protocol

from agent.core.ids import NodeId


class FenceError(Exception):
    """The base class of errors after which the target node is not confirmed to be fenced."""

    def __init__(self, text: str, *, output: str = "") -> None:
        super().__init__(text)
        self.output = output  # What the fence agent has printed.


class FenceFailedError(FenceError):
    """Fencing failed permanently, for example because access was denied or the target was not found.

    A retry cannot succeed until an operator acts.
    """

    def __init__(self, text: str, remedy: str, *, output: str = "") -> None:
        super().__init__(f"{text} ({remedy})" if remedy else text, output=output)
        self.text, self.remedy = text, remedy  # The problem, and the action that the operator should take.


class FenceUnconfirmedError(FenceError):
    """Fencing was not confirmed in time, for example because of throttling or a network failure.

    A retry may succeed.
    """


class FencingMethod(Protocol):
    """A mechanism for fencing other nodes, such as the EC2 API or a fence agent."""

    async def fence(self, node: NodeId) -> str:
        """Fence `node`, and return the evidence as text, such as "i-0abc… is stopped".

        Raise `FenceFailedError` or `FenceUnconfirmedError` if the node is not confirmed to be off.
        """
