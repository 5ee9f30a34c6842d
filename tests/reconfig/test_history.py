"""Tests that the configuration history is persisted, and is never overwritten before it has been loaded."""

from pathlib import Path

import pytest

from agent.reconfig.history import MAX_VERSIONS, ConfigHistory, Version, Versions
from tests.support.in_process_agent import ME, read_config, write_config
from tests.support.in_process_pair import text
from tests.support.messages import fields
from tests.support.waiting import on_loop

__all__ = ["text"]


@on_loop
async def test_history_is_not_overwritten_before_slow_load_completes(
    tmp_path: Path, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    book = ConfigHistory(tmp_path / "configurations.json", ME)
    before = Versions(book.versions.path)
    before.load()
    before.add(version(7))
    before.save()
    monkeypatch.setattr("agent.reconfig.history.LOAD_RETRY_S", 0.01)
    monkeypatch.setattr("agent.reconfig.history.LOAD_WAIT_S", 0.01)
    load, tries = book.versions.load, list[str]()

    def slow() -> None:
        tries.append("")
        if len(tries) < 3:
            raise TimeoutError(0, "no answer")
        load()

    monkeypatch.setattr(book.versions, "load", slow)
    config = read_config(write_config(tmp_path))
    assert book.record(config) == "a new configuration"
    assert fields(await book.check_loaded(), "history-unreadable")
    await book.open(config)
    assert await book.check_loaded() is None
    assert [each.number for each in book.versions.all()] == [7, 8]


def version(number: int, text: str = "x") -> Version:
    return Version(number=number, digest=f"d{number}", text=text, time=float(number), node="a")


def test_history_is_persisted_and_bounded_in_count_and_size(tmp_path: Path) -> None:
    versions = Versions(tmp_path / "configurations.json")
    versions.load()
    for number in range(1, MAX_VERSIONS + 10):
        versions.add(version(number))
    assert [each.number for each in versions.all()] == list(range(10, MAX_VERSIONS + 10))
    versions.save()
    again = Versions(tmp_path / "configurations.json")
    again.load()
    assert again.all() == versions.all()
    again.add(version(99, "x" * (5 << 20)))
    assert [each.number for each in again.all()] == [99]
    (tmp_path / "configurations.json").write_text("[")
    again = Versions(tmp_path / "configurations.json")
    again.load()
    assert again.newest is None
    assert (tmp_path / "configurations.json.damaged").read_text() == "["


def test_history_size_is_counted_in_bytes(tmp_path: Path) -> None:
    versions = Versions(tmp_path / "configurations.json")
    for number in range(1, 7):
        versions.add(version(number, "あ" * 300_000))
    assert [kept.number for kept in versions.all()] == [3, 4, 5, 6]
