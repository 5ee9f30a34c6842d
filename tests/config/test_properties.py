"""Property tests that any input gives a `Config` or a `ConfigError`, and tests of duration parsing."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.config.errors import ConfigError
from agent.config.load import load, parse
from agent.config.model import Config
from agent.config.toml.durations import format_duration, parse_duration
from tests.config.fakes import GOOD, KITS, SOURCE

LINES = GOOD.splitlines(keepends=True)
VALUES = st.sampled_from(
    [
        "1",
        "-1",
        "1.5",
        "nan",
        "1e400",
        "9" * 30,
        "true",
        "2026-01-01",
        "[]",
        "[1]",
        "[[1]]",
        "{}",
        "{ a = 1 }",
    ]
) | st.sampled_from(["", "x", "2s", "db-01", "10.0.3.4", "10.0.0.0/8", "/x", "\\u0000", "🏯"]).map(
    '"{}"'.format
)


def try_parse(text: str) -> Config | ConfigError:
    try:
        return parse(text, SOURCE, KITS)
    except ConfigError as error:
        return error


def check(text: str) -> None:
    """Assert that parsing `text` succeeds or raises a well-formed `ConfigError`. Other exceptions fail the
    test.
    """
    result = try_parse(text)
    if isinstance(result, ConfigError):
        assert result.problems
        assert list(result.problems) == sorted(set(result.problems))
        assert all(0 <= problem.line <= text.count("\n") + 1 for problem in result.problems)
        assert str(result)


@given(st.text())
def test_arbitrary_text_raises_only_config_error(text: str) -> None:
    check(text)


@pytest.mark.slow
@given(st.text(alphabet=st.characters(codec=None, categories=["Cs", "Lu"]), max_size=5))
def test_lone_surrogates_raise_only_config_error(text: str) -> None:
    check(f'{GOOD}\n[hierarchy.app.resource.vip.node.db-01]\ndevice = "{text}"')


@given(st.binary())
def test_arbitrary_bytes_raise_config_error(tmp_path_factory: pytest.TempPathFactory, data: bytes) -> None:
    path = tmp_path_factory.getbasetemp() / "any.toml"
    path.write_bytes(data)
    with pytest.raises(ConfigError):  # No input this short is a valid configuration.
        load(path, KITS)


@pytest.mark.slow
@given(st.data())
def test_mutated_valid_file_raises_only_config_error(data: st.DataObject) -> None:
    lines = list(LINES)
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.integers(0, len(lines) - 1))
        change = data.draw(st.sampled_from(["drop", "value", "double", "key", "header"]))
        key, equals, _ = lines[at].partition(" = ")
        if change == "drop":
            lines[at] = "\n"
        elif change == "double":
            lines.insert(data.draw(st.integers(0, len(lines))), lines[at])
        elif change == "value" and equals:
            lines[at] = f"{key} = {data.draw(VALUES)}\n"
        elif change == "key" and equals:
            lines[at] = (
                f"{data.draw(st.sampled_from(['kit', 'node', 'limits', 'x', 'port']))}{lines[at][len(key) :]}"
            )
        elif change == "header" and lines[at].startswith("["):
            lines[at] = data.draw(
                st.sampled_from(["[[hierarchy.app]]\n", "[comm_path]\n", '["".a]\n', "[aws]\n"])
            )
    check("".join(lines))


def test_wrong_type_for_any_key_raises_only_config_error() -> None:
    for at, line in enumerate(LINES):
        key, equals, _ = line.partition(" = ")
        for value in ("1", '""', "[]", "{}", "true", "[{}]") if equals else ():
            check("".join([*LINES[:at], f"{key} = {value}\n", *LINES[at + 1 :]]))


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        *(("0s", 0), ("250ms", 250), ("2s", 2_000), ("5min", 300_000), ("1h", 3_600_000), ("0090s", 90_000)),
        *(("1m", 60_000), ("10 s", 10_000), ("0.5s", 500), ("1m30s", 90_000), ("1h 30 min", 5_400_000)),
    ],
)
def test_valid_duration_is_parsed_to_milliseconds(text: str, ms: int) -> None:
    assert parse_duration(text) == ms


@pytest.mark.parametrize(
    "text",
    [
        "",
        "5",
        "ms",
        "1.5ms",
        "1.s",
        "-1s",
        "+1s",
        "1  s",
        " 1s",
        "1s\n",
        "1S",
        "30s1m",
        "1s1s",
        "1m1min",
        "²s",
    ],
)
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="invalid duration"):
        parse_duration(text)


@given(st.integers(1, 99), st.integers(0, 59), st.integers(0, 59_999), st.sampled_from(["", " "]))
def test_compound_duration_is_sum_of_parts(hours: int, minutes: int, ms: int, gap: str) -> None:
    text = gap.join([f"{hours}{gap}h", f"{minutes}{gap}m", f"{ms / 1_000:.3f}{gap}s"])
    assert parse_duration(text) == (hours * 60 + minutes) * 60_000 + ms


@given(st.integers(0, 10**9 - 1))
def test_duration_round_trips_through_format(ms: int) -> None:
    assert parse_duration(format_duration(ms)) == ms
