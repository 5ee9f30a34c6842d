"""Tests that typed results keep their message id and values, and use the wire format of released agents."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from agent.core.phrases import message
from agent.daemon import build_reloader, build_services
from agent.i18n import in_english
from agent.reconfig import apply
from agent.runtime.result import REJECTION, RESULT, Rejection, Result, Status, join_lines, rejection_of
from tests.support.in_process_agent import make_agent
from tests.support.messages import english
from tests.support.waiting import on_loop


def test_pending_result_is_sent_as_accepted_with_english_text() -> None:
    pending = Result(Status.PENDING, message("reload-in-progress"))
    expected = b'{"accepted":true,"text":%s}' % msgspec.json.encode(english("reload-in-progress"))
    assert RESULT.encode(pending) == expected


def test_rejected_result_stays_rejected_across_rpc() -> None:
    received = RESULT.decode(RESULT.encode(Result.rejected(Rejection(message("task-answered", number=7)))))
    assert received == Result(Status.REJECTED, english("task-answered", number=7))


def test_absent_rejection_is_an_empty_reply() -> None:
    assert REJECTION.encode(None) == b""
    assert REJECTION.decode(b"") is None
    assert rejection_of("", "") is None


@pytest.mark.parametrize("count", [0, 1, 2, 3, 5_000])
def test_join_lines_keeps_order_and_skips_empty_messages(count: int) -> None:
    lines = [f"line {{{number}}}" for number in range(count)]
    assert in_english(join_lines("", *lines, "")) == "\n".join(lines)


@on_loop
async def test_apply_rejects_oversized_text_with_message_id_and_values(tmp_path: Path) -> None:
    agent = await make_agent(tmp_path)
    services = build_services(agent, build_reloader(agent))
    await services.reloader.history.open(agent.config)
    result = await services.config_coordinator.apply("#" * (apply.MAX_TEXT_LENGTH + 1), dry_run=True)
    assert (result.status, result.message) == (
        Status.REJECTED,
        message("apply-too-long", length=apply.MAX_TEXT_LENGTH + 1, limit=apply.MAX_TEXT_LENGTH),
    )
