"""Content for the files of a fake /proc, which `agent.system.processes.procfs.ROOT` can point to."""


def format_stat(pid: int, name: str, state: str = "S", *, parent_pid: int = 1) -> str:
    """Return a complete /proc/PID/stat whose counters are zero."""
    return f"{pid} ({name}) {state} {parent_pid}{' 0' * 48}\n"
