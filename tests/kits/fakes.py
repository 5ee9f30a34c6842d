"""Fakes for the tools that the agent passes to a recovery kit."""

from collections.abc import Callable, Mapping

from recovery_kits.contract import CommandFailed


class ScriptedRunner:
    """A fake `run` tool that returns scripted responses. The longest matching command prefix wins."""

    def __init__(self) -> None:
        self._responses: dict[tuple[str, ...], str | Exception] = {}
        self.calls: list[tuple[str, ...]] = []

    def respond(self, *prefix: str, response: str | Exception = "") -> None:
        """Script the response to commands with this prefix: a string is their stdout, an exception is
        raised.
        """
        self._responses[prefix] = response

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Record the command and return its scripted response. Fail the test if there is none."""
        self.calls.append(argv)
        prefixes = [prefix for prefix in self._responses if argv[: len(prefix)] == prefix]
        assert prefixes, f"unexpected command: {argv}"
        response = self._responses[max(prefixes, key=len)]
        if isinstance(response, Exception):
            raise response
        return response


def command_failure(*argv: str, code: int = 1, output: str = "it broke") -> CommandFailed:
    """Build the exception for a command that exited with an error."""
    return CommandFailed(argv or ("command",), code, output)
