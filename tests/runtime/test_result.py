"""Tests that typed results keep their message id and values, and use the wire format of released agents."""

from pathlib import Path

import msgspec
import pytest

from agent.comm.channel import MAX_FRAME_BYTES
from agent.comm.codec import encode_message
from agent.comm.wire import TAG_BYTES
from agent.core.messages import RpcRequest
from agent.core.text.phrases import message
from agent.daemon.composition import build_services
from agent.daemon.main import build_reloader
from agent.i18n import in_english
from agent.reconfig import apply
from agent.reconfig.participant import CONFIGURATION, ConfigRequest
from agent.runtime.request_status import Status
from agent.runtime.result import REJECTION, RESULT, Rejection, Result, join_lines, rejection_of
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
    result = await services.config_coordinator.apply("#" * (apply.MAX_TEXT_LENGTH - 1), dry_run=True)
    assert (result.status, result.message) == (
        Status.REJECTED,
        message("apply-too-long", length=apply.MAX_TEXT_LENGTH + 1, limit=apply.MAX_TEXT_LENGTH),
    )


@pytest.mark.parametrize(("character", "size"), [("#", 1), ("\n", 2), ('"', 2), ("あ", 3)])
def test_largest_accepted_text_fits_into_one_rpc_message(character: str, size: int) -> None:
    text = character * ((apply.MAX_TEXT_LENGTH - 2) // size)
    assert apply.check_size(text) is None
    assert apply.check_size(text + character) is not None
    request = ConfigRequest("preview", "n" * 63, text=text, name="/" * 4_096)
    body = CONFIGURATION.request.encode(request)
    encoded = encode_message(1, RpcRequest(number=1, topic=CONFIGURATION.topic, body=body))
    assert len(encoded) <= MAX_FRAME_BYTES - TAG_BYTES
