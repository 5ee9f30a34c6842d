"""Tests of notification content: what happened, the cluster's response, the operator's next step, and
sanitization.
"""

import json

import pytest

from agent.core.effects import Kind, Severity
from agent.core.text.phrases import message
from agent.i18n import texts
from agent.notify.message import build_message, dropped_message, sample_message
from agent.storage.notice_log import LoggedNotice
from tests.notify.messages import ME, make_message, notice

NO_ACTION, NOTICE_TEXTS = (
    texts().page["nothing"],
    {Kind(kind): words for kind, words in texts().notice.items()},
)


def next_step(kind: Kind, severity: Severity) -> str:
    return build_message(
        LoggedNotice(1, 0.0, ME, notice(kind=kind, severity=severity), separates_output=True), "shop"
    ).left


def test_every_notice_kind_has_texts_in_complete_sentences() -> None:
    assert set(NOTICE_TEXTS) == set(Kind)
    for kind, words in NOTICE_TEXTS.items():
        for text in (words.happened, words.did, words.left):
            assert text.endswith("."), kind
            assert text[0].isupper(), kind


@pytest.mark.parametrize("kind", Kind)
def test_alarm_includes_next_step_but_info_does_not(kind: Kind) -> None:
    assert next_step(kind, Severity.INFO) == NO_ACTION
    assert next_step(kind, Severity.ALARM) == NOTICE_TEXTS[kind].left


def test_every_warning_and_alarm_kind_has_next_step() -> None:
    """The set lists the notice kinds that the core and the runtime emit as warnings or alarms."""
    bad = {
        *(Kind.PATH_DOWN, Kind.PEER_LOST, Kind.PEER_LEFT, Kind.OWNERSHIP_LOST, Kind.OWNERSHIP_DENIED),
        *(Kind.ARBITER_TROUBLE, Kind.FAILOVER_BEGUN, Kind.ACTION_FINISHED, Kind.RESOURCE_FAILED),
        *(Kind.RESOURCE_UNKNOWN, Kind.NOWHERE_TO_GO, Kind.FENCING_MYSELF, Kind.FENCING_PEER),
        *(Kind.PEER_FENCED, Kind.FENCING_FAILED, Kind.ISOLATED, Kind.UNGUARDED, Kind.CONFIRMATION),
        *(Kind.REPLICA_TRUSTED, Kind.REPLICAS_CHANGED, Kind.DUTY_BROKE, Kind.DESTINATION_FAILED),
        *(Kind.STORE_FAILED, Kind.CONFIG_REFUSED, Kind.PAUSED, Kind.PATH_IMPAIRED),
    }
    assert {kind for kind in bad if NOTICE_TEXTS[kind].left == NO_ACTION} == set()


def test_message_subject_and_body_have_expected_layout() -> None:
    assert make_message().subject == "[shop] ALARM db-01: resource-failed garoon/ip-vip"
    assert make_message().body.startswith(
        "A resource failed.\nit broke\n\nWhat the cluster did: The agent attempts local recovery"
    )
    assert "\nWhat to do: Find out why the resource failed." in make_message().body
    assert "\nalarm, resource-failed, no. 7; 2026-11-18T11:06:40.250Z\ncluster: shop\n" in make_message().body


def test_message_json_has_same_keys_for_all_message_types() -> None:
    keys = set(json.loads(make_message().json()))
    assert json.loads(make_message().json())["version"] == 1
    assert json.loads(make_message().json())["resource"] == "ip-vip"
    assert set(json.loads(sample_message("db-01", "shop").json())) == keys
    assert set(json.loads(dropped_message("db-01", "shop", 5, message("test"), language="ja").json())) == keys


@pytest.mark.parametrize(
    "text", ["a\r\nBcc: x@example.com", "\x1b[2Jgone", "\0", "x" * 100_000, "\udce4", "日本語 \u2028 ä"]
)
def test_notice_text_is_sanitized_to_one_bounded_line(text: str) -> None:
    told = make_message(text)
    assert told.text.isprintable() or "…" in told.text
    assert len(told.text) <= 2_000
    assert told.subject.isascii()
    assert "\n" not in told.text + told.subject
    assert json.loads(told.json())["text"] == told.text


def test_long_subject_is_truncated() -> None:
    long = notice(hierarchy="h" * 63, tag="t" * 63)
    told = build_message(LoggedNotice(1, 0.0, ME, long, separates_output=True), "c" * 63)
    assert len(told.subject) == 99
