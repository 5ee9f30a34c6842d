"""Tests that an arbiter migration edits the configuration in a worker thread."""

import threading
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agent.config.model import Config
from agent.reconfig import arbiter_migration
from agent.reconfig.arbiter_migration import ArbiterMigration
from agent.runtime.result import Result
from recovery_kits.contract import Finding
from tests.support.services import Unavailable, make_config, make_context
from tests.support.waiting import on_loop


def with_arbiter(mark: str) -> Any:
    return SimpleNamespace(cluster=SimpleNamespace(arbiters=(mark,)), text=mark, aws=make_config().aws)


@on_loop
async def test_former_arbiter_is_added_in_worker_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read(text: str, _name: str) -> Any:
        return with_arbiter(text)

    monkeypatch.setattr(arbiter_migration, "with_former_arbiter", lambda *_: threading.current_thread().name)
    context = make_context("a", with_arbiter("old"))
    migration = ArbiterMigration(context, SimpleNamespace(read=read), Unavailable())
    assert await migration.add_former_arbiter("new", "") not in {"new", threading.current_thread().name}


@pytest.mark.parametrize("changed_meanwhile", [False, True])
@on_loop
async def test_former_arbiter_is_removed_in_worker_thread_unless_configuration_changed(
    changed_meanwhile: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    configs: list[Config] = [make_config(former_arbiter=object())]
    applied, threads = list[str](), list[threading.Thread]()

    def edit(_text: str) -> str:
        threads.append(threading.current_thread())
        if changed_meanwhile:
            configs.append(replace(configs[0], text="newer"))
        return "edited"

    async def apply(text: str) -> Result:
        applied.append(text)
        return Result.done()

    monkeypatch.setattr(arbiter_migration, "without_former_arbiter", edit)
    await ArbiterMigration(make_context("a", get_config=lambda: configs[-1]), Unavailable(), apply).advance(
        {}, 0
    )
    (thread,) = threads
    assert thread is not threading.current_thread()
    assert applied == ([] if changed_meanwhile else ["edited"])


@pytest.mark.parametrize(
    ("responses", "is_usable"),
    [
        ([TimeoutError(), [Finding("throttled", "wait", certain=False)], []], True),
        ([TimeoutError()] * 3, False),
        ([[Finding("access denied", "grant it")]], False),
    ],
)
@on_loop
async def test_new_arbiter_is_checked_again_only_after_inconclusive_result(
    responses: list[object], is_usable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Mock(validate=AsyncMock(side_effect=responses))
    monkeypatch.setattr(arbiter_migration, "open_arbiter", lambda *_, **__: client)
    monkeypatch.setattr(arbiter_migration, "VALIDATE_RETRY_S", 0)
    assert (await arbiter_migration._check_arbiter(Mock(), make_config()) is None) == is_usable
    assert client.validate.await_count == len(responses)
