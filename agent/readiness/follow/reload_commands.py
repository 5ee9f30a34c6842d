"""Decides whether a unit's `ExecReload` tests the settings, so that its success shows that they are valid.

Invariants:
- A reload counts only if it cannot succeed once its test has failed. Whatever is not understood is no test.
"""

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

from agent.readiness.jobs.shell import ANY, FAILS, Outcomes, interpret
from agent.readiness.jobs.trace import is_shell_script
from agent.system.files import user_paths
from agent.system.systemd.unit_properties import Command

MAX_SCRIPT_BYTES = 64 << 10
# Any program that is asked in so many words, as with `check config`, `configtest` or `named-checkconf`.
_NAMED_TEST = re.compile(
    r"(?:^| )(?:(?:\S*-)?conf(?:ig)?[-_]?(?:test|check)"
    r"|(?:\S*-)?(?:test|check|validate|verify)[-_ ]?(?:conf|config|configuration|parm))(?: |$)"
)
# These words may test anything, as in `sha256sum --check`, unless they follow the application's own program.
_TEST_WORD = re.compile(r"--(?:test|check|verify)|(?:--)?validate")
# The application's own program with the usual option, which takes no value, as in `sshd -t`. After a
# subcommand or a script, as in `podman exec -t`, the option may mean anything.
_TEST_OPTION = re.compile(r"^\S+ (?:[-$].* )?-[tCc][a-z]{0,2}(?: -| *\d?>|$)")
_INLINE_SCRIPT = re.compile(
    r"(?:\S*\benv )?\S*\b(?:ba|da|z)?sh ((?:-[a-z]*o \w+ |-[a-z]+ )*?-[a-z]*c) (.*)", re.DOTALL
)
# A program such as `su` passes a list of commands to a shell, so its status need not be that of the test.
_PASSED_LIST = re.compile(r" (?:-[a-z]*c|--command)[ =].*(?:[;|\n]|(?<!>)&(?!>))", re.DOTALL)
_PRINTERS = frozenset({"echo", "printf", "logger", ":"})


def tests_settings(commands: Sequence[Command], own_programs: Collection[str]) -> bool:
    """Return whether one of a reload's commands fails if the settings do not pass a test. This blocks.

    `own_programs` has the file names of the application's programs.
    """

    def execute(words: Sequence[str]) -> Outcomes:
        program, *arguments = (word.strip("\"'") for word in words)
        name = program.rpartition("/")[2]
        line = " ".join([name, *arguments])
        is_test = (
            _NAMED_TEST.search(line)
            or (name in own_programs and _TEST_OPTION.search(line))
            or _asks_own_program([name, *arguments], own_programs)
        )
        return FAILS if is_test and name not in _PRINTERS and not _PASSED_LIST.search(line) else ANY

    def stops_at_test(script: str) -> bool:
        return interpret(script, execute) == FAILS != interpret(script, lambda _words: ANY)

    def has_test(command: Command) -> bool:
        if inline := _INLINE_SCRIPT.fullmatch(command.arguments):
            exits_on_error = re.search(r"-[a-z]*e", inline[1])
            return stops_at_test(f"set -e\n{inline[2]}" if exits_on_error else inline[2])
        words = [command.program, *command.arguments.split()[1:]]
        return execute(words) == FAILS or stops_at_test(_read_script(command.program))

    return any(has_test(command) for command in commands if not command.ignores_errors)


def _asks_own_program(words: Sequence[str], own_programs: Collection[str]) -> bool:
    """Return whether a word for a test follows the application's program, or a variable that runs one."""
    for index, word in enumerate(words):
        if word.rpartition("/")[2] in own_programs or (index == 0 and word.startswith("$")):
            return any(map(_TEST_WORD.fullmatch, words[index + 1 :]))
    return False


def _read_script(program: str) -> str:
    """Return the text of a program that is a shell script, or else ""."""
    with suppress(OSError):
        text = user_paths.read_text(program, MAX_SCRIPT_BYTES) if Path(program).is_absolute() else ""
        if text.startswith("#!") and is_shell_script(text) and len(text.encode()) < MAX_SCRIPT_BYTES:
            return text
    return ""
