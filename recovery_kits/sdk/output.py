"""Reads the complete output of a command, for a caller that parses it.

A `Run` returns only the end of a long output, so that a verbose script cannot fail or exhaust the memory.

Invariant: `read_output` returns all of a command's stdout, or raises an exception.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar

MAX_OUTPUT_BYTES = 1 << 20  # Parsing this much does not delay the event loop noticeably.
MAX_LISTING_BYTES = 32 << 20  # The limit for an output that grows with the host, and is parsed in a thread.

# The size up to which the runner must keep the whole output of the current command, or None if the end is
# enough. Unlike an argument, this variable passes through every wrapper of a `Run`, including a kit's own.
COMPLETE_UP_TO: ContextVar[int | None] = ContextVar("complete_up_to", default=None)


class IncompleteOutputError(OSError):
    """Raised when a command's output exceeds the caller's limit, or the space that is available for it."""


async def read_output(
    run: Callable[..., Awaitable[str]],
    *argv: str,
    env: Mapping[str, str] | None = None,
    max_bytes: int = MAX_OUTPUT_BYTES,
) -> str:
    """Run a command with `run`, such as `tools.run`, and return all of its stdout.

    Raise the errors of `Run`. If the command prints more than `max_bytes`, kill it and raise OSError.
    """
    token = COMPLETE_UP_TO.set(max_bytes)
    try:
        return await (run(*argv) if env is None else run(*argv, env=env))
    finally:
        COMPLETE_UP_TO.reset(token)
