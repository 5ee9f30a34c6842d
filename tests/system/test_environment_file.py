"""Tests the parser of the agent's environment file, and the variables that commands take from it."""

import os
from pathlib import Path

import pytest

from agent.cli import main as entry_point
from agent.system.systemd.environment_file import PATH_VARIABLE, read_variables

PROXY = {"https_proxy": "http://squid:3128"}
KEYS = {"AWS_ACCESS_KEY_ID": "AKIA", "AWS_SESSION_TOKEN": "token"}


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(PATH_VARIABLE, str(tmp_path / "environment"))
    return tmp_path / "environment"


@pytest.mark.parametrize(
    ("content", "variables", "mistake"),
    [
        (b"# A=1\r\n; B=2\r\n\r\n  C = x=y \t\r\nD=\r\nE=1\rE=2", {"C": "x=y", "D": "", "E": "2"}, ""),
        (b'A=\'$x\\y\'\nB="a \\"b\\" \\c" \nC=a"b"', {"A": "$x\\y", "B": 'a "b" \\c', "C": 'a"b"'}, ""),
        (b'A=a,\\\nb\nB="1\nC=2"\n# caf\xe9\n', {"A": "a,b", "B": "1\nC=2"}, ""),
        (b"A=1\n\nexport B=secret\n", {"A": "1"}, "line 3 is ignored"),
        (b"\xef\xbb\xbfA=secret\nB=2", {"B": "2"}, "byte order mark"),
        (b"A=secret # proxy", {"A": "secret # proxy"}, "line 1 ends with a comment"),
        ("A=secret\n".encode("utf-16"), {}, "not UTF-8"),
    ],
)
def test_file_is_read_as_systemd_reads_it(
    file: Path, content: bytes, variables: dict[str, str], mistake: str
) -> None:
    file.write_bytes(content)
    found, mistakes = read_variables()
    assert found == variables
    assert [mistake in text and "secret" not in text for text in mistakes] == [True] * bool(mistake)


def test_oversized_file_is_an_error_instead_of_a_truncated_value(file: Path) -> None:
    file.write_text(f"A={'x' * (1 << 20)}\n")
    with pytest.raises(OSError, match="File too large"):
        read_variables()


@pytest.mark.parametrize(
    ("command", "own", "added"),
    [
        ("check", {}, PROXY | KEYS),
        ("check", {"HTTPS_PROXY": ""}, KEYS),
        ("doctor", {"AWS_PROFILE": "admin"}, PROXY),
        ("doctor", {"AWS_ACCESS_KEY_ID": "mine"}, PROXY),
        ("aws setup shop --nodes 10.0.3.4,10.0.6.4", {}, PROXY),
        ("agent", {}, {}),
        ("demo", {}, {}),
    ],
)
def test_command_adds_only_the_aws_settings_that_its_caller_lacks(
    file: Path, monkeypatch: pytest.MonkeyPatch, *, command: str, own: dict[str, str], added: dict[str, str]
) -> None:
    variables = {**PROXY, **KEYS, "PYTHONPATH": "/old", "AWS_REGION": "eu-west-1"}
    file.write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    environment = {PATH_VARIABLE: str(file), **own}
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", environment)
        patch.setattr(entry_point, "_load_handler", lambda _: lambda _: 0)
        assert entry_point.main(command.split()) == 0
    assert environment == {PATH_VARIABLE: str(file), **own, **added}
