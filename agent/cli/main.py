"""Entry point of `kage`: parses the command line, runs a subcommand and maps errors to exit codes."""

import atexit
import gc
import os
import sys
from argparse import ArgumentError, Namespace
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from io import TextIOWrapper
from pathlib import Path

from agent.api.errors import ApiError, Unreachable
from agent.cli.common.requirements import unmet_requirement
from agent.cli.parser import parse_arguments
from agent.system.imports import defer_imports
from agent.system.systemd.environment_file import read_variables, select_variables
from agent.terminal import exits
lazy from agent.guided.recording import record_malformed
lazy from agent.terminal.output import print_error

# The handlers that can make the agent unmount a filesystem, which terminates every process that is in it.
_STOPPING_HANDLERS = (
    "operate.service",
    "operate.leave:",
    "operate.maintenance:",
    "operate.drill:",
    "operate.tasks:",
    "procedures.protect:",
    "procedures.unprotect:",
)
# The handlers that only print something.
_QUERY_HANDLERS = (
    *("show.events:", "show.is_active:", "show.logs:", "show.metrics:", "show.report:", "show.status:"),
    *("show.timeline:", "operate.balancers:show", "operate.drill:show", "operate.mirror:show"),
    *("operate.plan:show", "operate.pools:show", "operate.tasks:show", "setup.config:diff"),
    *("setup.config:history", "setup.config:path", "setup.config:show", "tools.completion:", "tools.help:"),
    *("tools.iam_policy:", "tools.kit:", "tools.offline:show"),
)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the subcommand given in `argv` and return its exit code.

    An empty or invalid command line raises `SystemExit(2)`.
    """
    arguments = sys.argv[1:] if argv is None else argv
    try:
        options = _parse(arguments)
    except KeyboardInterrupt:
        return exits.INTERRUPTED
    if isinstance(sys.stdout, TextIOWrapper):
        # Do not fail on an icon that the terminal's encoding cannot represent.
        sys.stdout.reconfigure(errors="replace")
    # A file name may consist of any bytes, but text is sent to the agent and stored as UTF-8.
    if text := _find_undecodable(list(vars(options).values())):
        return _report_undecodable(text, "set the terminal's encoding to UTF-8, and repeat the command")
    try:
        _adopt_agent_environment(options.run)
        _speed_up_short_query(options, owns_process=argv is None)
        handler = _load_handler(options.run)
        _leave_working_directory(options, owns_process=argv is None)
        code = handler(options)
        sys.stdout.flush()
    except KeyboardInterrupt:
        return exits.INTERRUPTED
    except BrokenPipeError:
        _discard_stdout()
        return exits.BROKEN_PIPE
    # For example, the disk is full when writing stdout or creating a temporary directory.
    except OSError as exc:
        _discard_stdout()
        text = ": ".join(str(part) for part in (exc.filename, exc.strerror) if part)
        hint = "use sudo" if isinstance(exc, PermissionError) and os.geteuid() != 0 else ""
        return _report_error(text, hint, exits.REFUSED)
    except UnicodeEncodeError as exc:  # A file name or an environment variable was needed as text.
        if not (text := _find_undecodable([*arguments, exc.object[max(exc.start - 40, 0) : exc.end + 40]])):
            raise
        return _report_undecodable(text, "use a name that is valid UTF-8")
    except ApiError as exc:
        code = exits.NO_AGENT if isinstance(exc, Unreachable) else exits.REFUSED
        return _report_error(exc.text, exc.hint, code)
    return code


def _parse(arguments: Sequence[str]) -> Namespace:
    """Parse the command line, and report an invalid argument to the console if that has started the run."""
    try:
        return parse_arguments(arguments)
    except SystemExit as exit_:
        if isinstance(exit_.__context__, ArgumentError):
            record_malformed(exit_.__context__.argument_name or "", exit_.__context__.message)
        raise


def _is_short_query(options: Namespace) -> bool:
    """Return whether the command only reads, and exits without waiting for anything.

    Any other command could outlast an upgrade, or import while it accesses files with a user's rights.
    """
    if options.run == "setup.check:check":
        return bool(options.offline)
    return options.run.startswith(_QUERY_HANDLERS) and not any(map(vars(options).get, ("watch", "follow")))


def _speed_up_short_query(options: Namespace, *, owns_process: bool) -> None:
    """Let a short query import only what it uses, and collect no garbage, which takes a fifth of its time."""
    if owns_process and _is_short_query(options):
        defer_imports()
        gc.disable()
        atexit.register(gc.freeze)  # The interpreter collects at its exit even if the collector is disabled.


def _adopt_agent_environment(handler: str) -> None:
    """Add the agent's proxy and AWS settings to the environment, from which sudo removes such variables."""
    # The agent gets its environment from its supervisor, and the demo is independent of this host's cluster.
    if handler.startswith(("tools.offline:run_agent", "demo.")):
        return
    with suppress(OSError):  # The file may be readable only by root. `kage doctor` reports any error.
        if variables := read_variables()[0]:
            is_administrator = handler.startswith(("procedures.aws:", "lab."))
            os.environ.update(select_variables(variables, os.environ, with_credentials=not is_administrator))


def _leave_working_directory(options: Namespace, *, owns_process: bool) -> None:
    """Change to the root directory if the command can stop a service, and make its paths absolute first."""
    if not (owns_process and options.run.startswith(_STOPPING_HANDLERS)):
        return

    def anchor(value: object) -> object:
        if isinstance(value, list):
            return list(map(anchor, value))
        return value.absolute() if isinstance(value, Path) else value

    vars(options).update({name: anchor(value) for name, value in vars(options).items()})
    os.chdir("/")


def _find_undecodable(value: object) -> str:
    """Return the first string in `value`, or in its nested lists, that has undecodable bytes, or ""."""
    if isinstance(value, (list, tuple)):
        return next(filter(None, map(_find_undecodable, value)), "")
    return value if isinstance(value, str) and any("\udc80" <= char <= "\udcff" for char in value) else ""


def _report_undecodable(text: str, hint: str) -> int:
    shown = text.encode(errors="surrogateescape").decode(errors="backslashreplace")
    return _report_error(f'"{shown}" is not valid UTF-8', hint, exits.USAGE)


def _report_error(text: str, hint: str, code: int) -> int:
    print_error(text, hint)
    return code


def _discard_stdout() -> None:
    """Redirect stdout to /dev/null after an I/O error, discarding any buffered output.

    Otherwise Python would flush the buffer at exit and fail a second time.
    """
    with suppress(OSError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _load_handler(target: str) -> Callable[[Namespace], int]:
    """Import and return the subcommand handler named by a "module:function" string.

    Importing only the selected handler's module keeps startup fast. On a host that cannot run the subcommand,
    the returned handler only reports why.
    """
    if reason := unmet_requirement(target):
        return lambda _: _report_error(reason, "", exits.USAGE)
    module, _, name = target.partition(":")
    function: Callable[[Namespace], int] = getattr(import_module(f"agent.cli.{module}"), name)
    return function


if __name__ == "__main__":
    sys.exit(main())
