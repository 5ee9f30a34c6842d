"""Records the processes that the stop of a hierarchy has terminated, in one event for the whole stop."""

from collections.abc import Callable, Iterable, Sequence

from agent.core.context import NodeContext
from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.enums import Phase
from agent.core.ids import HierarchyId
from agent.core.text.phrases import Phrase, message
from agent.system.clock import boottime_ms
from recovery_kits.sdk.bystanders import Bystander

MAX_NAMED = 20


def name_processes(processes: Sequence[Bystander]) -> list[Phrase]:
    """Return a phrase for each of the first processes, and one for the number of the others."""
    names = [
        message("process-identity", program=process.program, pid=str(process.pid), account=process.user)
        for process in processes[:MAX_NAMED]
    ]
    if len(processes) > MAX_NAMED:
        names.append(message("process-more", number=len(processes) - MAX_NAMED))
    return names


class TerminationLog:
    """The processes that the running stops have terminated so far. It performs no I/O."""

    def __init__(self, emit: Callable[[Notice], object]) -> None:
        self._emit = emit
        self._terminated = dict[HierarchyId, dict[int, Bystander]]()

    def add(self, name: HierarchyId, processes: Iterable[Bystander]) -> None:
        """Record processes that a resource of the hierarchy `name` has signalled."""
        for process in processes:
            self._terminated.setdefault(name, {})[process.pid] = process

    def flush(self, context: NodeContext) -> None:
        """Emit the event of each hierarchy whose stop has ended, whether or not it has succeeded."""
        for name in list(self._terminated):
            machine = context.machines.get(name)
            if machine is not None and machine.phase is Phase.STOPPING:
                continue
            names = name_processes(sorted(self._terminated.pop(name).values()))
            text = message("processes-terminated", hierarchy=name, processes=names)
            effect = notify(boottime_ms(), Kind.PROCESSES_TERMINATED, Severity.WARNING, text, hierarchy=name)
            self._emit(effect.notice)
