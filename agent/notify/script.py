"""A notification destination that runs a program supplied by the operator."""

from collections.abc import Sequence

from agent.config.redaction import redact
from agent.config.schema.notify import ScriptParameters
from agent.notify.contract import NotSentError
from agent.notify.message import NoticeMessage, one_line
from agent.system.processes.command import run
from agent.system.quotations import join_decisive_first, replace_bodies
from agent.system.text import shell_word

MAX_OUTPUT_LENGTH = 200  # the number of output characters that are included in an error
_QUOTED_LINES = 5


class ScriptDestination:
    """A notification destination that runs a program once per message, with the message as JSON on stdin."""

    def __init__(self, parameters: ScriptParameters, secrets: Sequence[str] = ()) -> None:
        self._secrets = secrets
        self._command, self._timeout_s = parameters.command, parameters.limit_ms / 1_000

    async def warm_up(self) -> None:
        """Do nothing, because a script has nothing to preload."""

    async def send(self, message: NoticeMessage) -> None:
        """Run the program for one message. Raise NotSentError unless it exits with status 0 within the
        timeout.
        """
        name = self._command[0]
        try:
            result = await run(self._command, message.json().decode() + "\n", self._timeout_s)
        except OSError as error:
            raise NotSentError(f"cannot start {name}: {error.strerror or error}") from error
        if result.missing:
            raise NotSentError(
                f"{name} does not exist or is not executable",
                f"install the program and run chmod +x {shell_word(name)}",
            )
        if result.code is None:
            raise NotSentError(
                f"{name} timed out after {self._timeout_s:g} s",
                "increase the destination's `timeout`, or make the program finish sooner",
            )
        if result.code != 0:
            raise NotSentError(f"{name} exited with code {result.code}", output=self._quote(result.output))

    def _quote(self, output: str) -> str:
        # The second masking covers a secret that a document had escaped.
        masked = redact(replace_bodies(redact(output, self._secrets)), self._secrets)
        lines = [line for line in masked.splitlines() if line.strip()]
        return one_line(join_decisive_first(lines[-_QUOTED_LINES:]), MAX_OUTPUT_LENGTH)
