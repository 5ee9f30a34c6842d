"""Tests for bash and zsh completion of subcommands, options, and names from the running agent, and for `kage
help`.
"""

import os
import pty
import re
import select
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.cli import names
from agent.cli.main import main
from agent.cli.parser import build_parser
from agent.cli.parser.introspection import iter_subcommands
from agent.cli.tools import completion
from tests.api.fake_agent import FakeAgent
from tests.support.capabilities import program, require

pytestmark = pytest.mark.slow

TIMEOUT_S = 20.0


@pytest.fixture(autouse=True)
def _time_for_a_busy_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(completion, "QUERY_TIMEOUT_S", TIMEOUT_S)


def bash_completions(socket_path: Path, *words: str, python: str = sys.executable) -> list[str]:
    """Return the completions that bash offers for the last of `words`."""
    driver = """
        . /dev/fd/3
        COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
        _kage
        printf '%s\\n' "${COMPREPLY[@]}"
    """
    ours, theirs = os.pipe()
    with os.fdopen(theirs, "w") as script:  # The script fits in the pipe buffer, so the write does not block.
        script.write(completion.script("bash", python, Path(names.__file__)))
    done = subprocess.run(
        ["bash", "--norc", "-uc", f"exec 3<&{ours}; {driver}", "bash", "kage", *words],
        env={**os.environ, "KAGE_SOCKET": str(socket_path)},
        pass_fds=(ours,),
        capture_output=True,
        text=True,
        timeout=2 * TIMEOUT_S,
        check=True,
    )
    os.close(ours)
    assert done.stderr == ""
    return done.stdout.split()


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        (["in-"], ["in-service"]),
        (["sw"], ["switchover"]),
        (["stop", "g"], ["groupware"]),
        (["stop", "r"], ["route-vip"]),
        (["no"], ["node", "nodes", "notify"]),
        (["--json", "--config", "x", "stat"], ["status"]),
        (["mirror", "f"], ["force", "full-resync"]),
        (["in-service", "--no"], ["--no-wait", "--node="]),
        (["in-service", "g"], ["groupware"]),
        (["in-service", "groupware", "--node", ""], ["db-01", "db-02"]),
        (["in-service", "groupware", "--node", "=", "db-02"], ["db-02"]),
        (["in-service", "groupware", "--node", "="], ["db-01", "db-02"]),
        (["in-service", "groupware", ""], []),
        (["recover", "--timeout", "5s", "r"], ["route-vip"]),
        (["confirm", "groupware", ""], ["no", "yes"]),
        (["mirror", "pause", ""], []),  # The example cluster has no mirror.
        (["no-verb", ""], []),
    ],
)
def test_bash_completes_subcommands_options_and_names(
    agent: FakeAgent, socket_path: Path, words: list[str], offered: list[str]
) -> None:
    assert sorted(bash_completions(socket_path, *words)) == offered


def test_name_completion_works_with_space_in_python_path(
    agent: FakeAgent, socket_path: Path, tmp_path: Path
) -> None:
    (python := tmp_path / "my python").symlink_to(sys.executable)
    assert bash_completions(socket_path, "in-service", "g", python=str(python)) == ["groupware"]


def test_bash_completes_paths_for_file_arguments(socket_path: Path, tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").touch()
    assert bash_completions(socket_path, "check", f"{tmp_path}/clu") == [f"{tmp_path}/cluster.toml"]


def test_completion_without_agent_offers_subcommands_but_no_names(socket_path: Path) -> None:
    assert bash_completions(socket_path, "stat") == ["status"]
    assert bash_completions(socket_path, "in-service", "") == []


def test_completion_times_out_when_agent_hangs(socket_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(completion, "QUERY_TIMEOUT_S", 0.2)
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(socket_path))
        silent.listen()
        began = time.monotonic()
        assert bash_completions(socket_path, "in-service", "") == []
        assert time.monotonic() - began < TIMEOUT_S / 2


class Zsh:
    """An interactive zsh that has loaded the completion script through compinit."""

    def __init__(self, folder: Path, socket_path: Path) -> None:
        script = completion.script("zsh", sys.executable, Path(names.__file__))
        (folder / "_kage").write_text(script)
        ours, theirs = pty.openpty()
        self._ours, self.text = ours, ""
        self.process = subprocess.Popen(
            ["zsh", "-fi"],
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            env={**os.environ, "KAGE_SOCKET": str(socket_path), "TERM": "dumb", "PS1": "> "},
            start_new_session=True,
        )
        os.close(theirs)
        self.type(f"fpath=({folder} $fpath); autoload -U compinit; compinit -D -u; echo begun $((40 + 2))\n")
        self.read_until("begun 42")

    def type(self, keys: str) -> None:
        os.write(self._ours, keys.encode())

    def read_until(self, wanted: str) -> None:
        until = time.monotonic() + TIMEOUT_S
        while wanted not in self.text:
            assert time.monotonic() < until, self.text
            if select.select([self._ours], [], [], 0.1)[0]:
                read = os.read(self._ours, 65_536).decode(errors="replace")
                self.text = re.sub(r"\x1b\[[?0-9;]*[a-zA-Z]|\x07|.\x08", "", self.text + read)

    def close(self) -> None:
        self.process.kill()
        self.process.wait(TIMEOUT_S)
        os.close(self._ours)


@pytest.fixture
def zsh(tmp_path: Path, agent: FakeAgent, socket_path: Path) -> Iterator[Zsh]:
    require(program("zsh"))
    shell = Zsh(tmp_path, socket_path)
    yield shell
    shell.close()


def test_zsh_completes_subcommand_name_and_option(zsh: Zsh) -> None:
    zsh.type("kage() { echo got $* }\n")
    for keys, completed in (("kage in-s", "in-service"), ("gr", "groupware"), ("--nod", "--node=")):
        zsh.type(f"{keys}\t")
        zsh.read_until(completed)  # zsh would treat an earlier tab as pasted text.
    zsh.type("db-02\n")
    zsh.read_until("got in-service groupware --node=db-02")


def test_completion_script_refers_to_current_interpreter(capsys: pytest.CaptureFixture[str]) -> None:
    for shell in ("bash", "zsh"):
        assert main(["completion", shell]) == 0
        assert f"{sys.executable} -I -S {names.__file__}" in capsys.readouterr().out


def test_help_lists_and_explains_every_subcommand(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["help"]) == 0
    everything = capsys.readouterr().out
    for verb in iter_subcommands(build_parser()):
        assert " " in verb.name or (f"\n  {verb.name} " in everything) != bool(verb.alias_of), verb.name
        assert main(["help", *verb.name.split()]) == 0
        assert capsys.readouterr().out.startswith(f"usage: kage {verb.name} ")
    assert main(["help", "mirror", "forse"]) == 2
    assert 'unknown subcommand "mirror forse"; did you mean "mirror force"?' in capsys.readouterr().err
