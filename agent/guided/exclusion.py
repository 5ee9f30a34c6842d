"""Takes the lock of a guided operation before that operation is planned."""

import os
import secrets
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager

from agent.api.reports.operation_record import REQUESTER
from agent.api.transport.caller import local_user
from agent.guided.options import NodeOptions
from agent.guided.outage import POLL_INTERVAL_S, REPETITION_VARIABLE, await_earlier_command
from agent.guided.steps import StepError
from agent.moves.operations.operation_lock import Holder, LockHeldError, hold_lock
from agent.terminal.waiting.polling import Waiter, pending

REPETITION_TIMEOUT_S = 24 * 3_600.0  # The holder may have to copy a large mirror.


@contextmanager
def lock_host(options: NodeOptions, subjects: Collection[str], command: str) -> Iterator[Holder]:
    """Hold this host's lock on the subjects for `command`. Raise StepError if another command has it.

    An automatic repetition waits for the holder instead, and so does a command that finds such a repetition.
    """
    holder = Holder(
        id=secrets.token_hex(8),
        command=command,
        user=local_user(),
        pid=os.getpid(),
        is_repetition=REPETITION_VARIABLE in os.environ,
    )
    with ExitStack() as held:

        def try_lock() -> str:
            try:
                held.enter_context(hold_lock(options.socket.parent, subjects, holder))
            except LockHeldError as error:
                return str(error)
            return ""

        if holder.is_repetition:
            waiter = Waiter(timeout_s=REPETITION_TIMEOUT_S, interval_s=POLL_INTERVAL_S, interrupt_hint="")
            refusal = waiter.until(try_lock, pending)[1]
        elif refusal := try_lock():
            await_earlier_command(options, subjects)
            refusal = try_lock()
        if refusal:
            hint = "wait until it has ended, or press Ctrl-C in its terminal; `fg` continues it after Ctrl-Z"
            raise StepError(f"{refusal}; nothing was changed", hint)
        held.callback(REQUESTER.reset, REQUESTER.set(holder.id))
        yield holder
