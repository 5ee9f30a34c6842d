"""Tests the parser of `systemctl show`. tests/systemd/test_systemd_kit.py checks it with a real systemd."""

import random

import pytest

from agent.system.systemd.unit_properties import (
    Command,
    parse_commands,
    parse_environment_files,
    parse_unit,
    parse_units,
    split_list,
)

STATE = "start_time=[n/a] ; stop_time=[n/a] ; pid=0 ; code=(null) ; status=0/0"
IN_PATHS = ("a", "/", " ", ";", " ; ", "=", "{", " }", "日本", "\u2028", "\u3000", "\ufffd")
IN_ARGUMENTS = (*IN_PATHS, "\n", "\n\n", "\r", "\x0c", "\nUser=x", "\nExecStart=", "{ path=/b", " ; argv[]=")


def format_command(command: Command) -> str:
    flag = "yes" if command.ignores_errors else "no"
    return f"{{ path={command.program} ; argv[]={command.arguments} ; ignore_errors={flag} ; {STATE} }}"


def make_text(rng: random.Random, pieces: tuple[str, ...]) -> str:
    return "".join(rng.choices(pieces, k=rng.randrange(6)))


def test_random_units_survive_formatting_and_parsing() -> None:
    rng = random.Random(1)
    for _ in range(300):
        units = [
            (
                make_text(rng, IN_PATHS),
                [
                    Command(f"/{make_text(rng, IN_PATHS)}", make_text(rng, IN_ARGUMENTS), rng.random() < 0.5)
                    for _ in range(rng.randrange(4))
                ],
            )
            for _ in range(rng.randrange(4))
        ]
        output = "\n".join(
            "".join(f"ExecStart={format_command(command)}\n" for command in commands)
            + f"Description={description}\nUser=\n"
            for description, commands in units
        )
        parsed = parse_units(output)
        assert [(unit["Description"], parse_commands(unit, "ExecStart")) for unit in parsed] == units
        assert [unit["User"] for unit in parsed] == [""] * len(units)


def test_truncated_command_is_an_error_that_hides_its_arguments() -> None:
    line = f"ExecStart={format_command(Command('/bin/app', 'app --password=secret', ignores_errors=False))}"
    for length in range(len("ExecStart={"), len(line)):
        with pytest.raises(ValueError, match=r"an incomplete ExecStart$"):
            parse_commands(parse_unit(f"{line}\n{line[:length]}"), "ExecStart")


def test_missing_unit_or_property_is_empty() -> None:
    assert parse_units("\n\n") == []
    assert parse_unit("")["Id"] == ""
    assert parse_commands(parse_unit("Id=a.target\n"), "ExecStart") == []


def test_environment_files_keep_spaces_and_parentheses() -> None:
    unit = parse_unit(
        "EnvironmentFiles=/etc/my env (x) (ignore_errors=yes)\nEnvironmentFiles=/etc/e* (ignore_errors=no)\n"
    )
    assert parse_environment_files(unit) == ["/etc/my env (x)", "/etc/e*"]


def test_list_is_not_split_at_a_wide_space() -> None:
    assert split_list('"/a b" /日本\u3000語') == ("/a b", "/日本\u3000語")
