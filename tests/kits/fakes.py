"""Fakes for the tools that the agent passes to a recovery kit."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from recovery_kits.contract import CommandFailed


class Table:
    """A fake `run` tool that returns scripted responses. The longest matching command prefix wins."""

    def __init__(self) -> None:
        self._answers: dict[tuple[str, ...], str | Exception] = {}
        self.calls: list[tuple[str, ...]] = []

    def answer(self, *words: str, by: str | Exception = "") -> None:
        """Script the response to commands with this prefix: a string is their stdout, an exception is
        raised.
        """
        self._answers[words] = by

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Record the command and return its scripted response. Fail the test if there is none."""
        self.calls.append(argv)
        prefixes = [prefix for prefix in self._answers if argv[: len(prefix)] == prefix]
        assert prefixes, f"unexpected command: {argv}"
        response = self._answers[max(prefixes, key=len)]
        if isinstance(response, Exception):
            raise response
        return response


def failed(*argv: str, code: int = 1, output: str = "it broke") -> CommandFailed:
    """Build the exception for a command that exited with an error."""
    return CommandFailed(argv or ("command",), code, output)
