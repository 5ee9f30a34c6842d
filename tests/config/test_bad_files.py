"""Tests that each invalid file in bad/ is rejected with exactly the messages in its `# expect:` comments."""

from pathlib import Path

import pytest

from agent.config.errors import ConfigError, Problem
from agent.config.load import parse
from tests.config.fakes import KITS

BAD_FILES = sorted((Path(__file__).parent / "bad").glob("*.toml"))
EXPECT = "# expect: "


def format_problem(problem: Problem) -> str:
    return ": ".join(part for part in (str(problem.line), problem.key, problem.message) if part)


def test_corpus_of_invalid_files_is_found() -> None:
    assert len(BAD_FILES) >= 150


@pytest.mark.parametrize("path", BAD_FILES, ids=lambda path: path.stem)
def test_invalid_file_is_rejected_with_all_expected_problems(path: Path) -> None:
    text = path.read_text()
    expected = [line.removeprefix(EXPECT) for line in text.splitlines() if line.startswith(EXPECT)]
    assert expected, "a wrong file says what is wrong with it"
    with pytest.raises(ConfigError) as refused:
        parse(text, path, KITS)
    assert [format_problem(problem) for problem in refused.value.problems] == expected
    line = expected[0].split(": ")[0]
    assert str(refused.value).startswith(f"{path}: " if line == "0" else f"{path}:{line}: ")
