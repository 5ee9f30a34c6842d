"""The optional interface with which a kit lets its clients finish before a planned stop."""

from abc import ABC, abstractmethod


class DrainsClients(ABC):
    """An additional base class for a kit that must act while its whole hierarchy still runs.

    The kit's own `remove` comes too late, because the virtual address above the resource is removed first.
    In an emergency, the agent cancels `drain` or `pause` and does not wait.
    """

    @property
    @abstractmethod
    def drain_timeout_s(self) -> float:
        """Return the time after which the agent cancels `drain`, or 0 if that stage is disabled."""

    @property
    @abstractmethod
    def pause_timeout_s(self) -> float:
        """Return the time after which the agent cancels `pause`, or 0 if that stage is disabled."""

    @abstractmethod
    async def drain(self) -> None:
        """Wait for slow requests, while serving all clients as usual."""

    @abstractmethod
    async def pause(self, duration_s: float) -> None:
        """Delay new clients for up to `duration_s`, and return when the hierarchy can stop.

        The agent calls this after every `drain` of the hierarchy, with the longest `pause_timeout_s`.
        """

    @abstractmethod
    async def end_drain(self) -> None:
        """Undo the effects of `pause`, after the stop has finished or the drain was interrupted."""
