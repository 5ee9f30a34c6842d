"""The interface of the kits whose application systemd may restart without the agent."""

from abc import ABC, abstractmethod


class RunsUnit(ABC):
    """An additional base class for a kit that can run a guarded systemd unit. It gets `tools.mounts`."""

    @abstractmethod
    async def interruption(self, since_s: float) -> str:
        """Describe a restart or stop of the unit that was requested outside the cluster, or return "".

        A finished restart counts if it is recent and later than the monotonic time `since_s`, because the
        application may still be initializing. The method raises no exception.
        """

    def prolong_restart(self, until_s: float) -> None:  # noqa: B027 (optional)
        """Let a finished restart count as recent until the monotonic time `until_s`."""

    async def describe_reload(self, since_s: float) -> str:  # noqa: ARG002 (used by overrides)
        """Describe a recent reload at about the monotonic time `since_s`, or return "". Raise nothing."""
        return ""
