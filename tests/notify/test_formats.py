"""Tests of the webhook formats for Slack, Teams and PagerDuty, against mocks of their receivers."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from agent.cli.show.redaction import make_redactor
from agent.config.schema.notify import WebhookParameters
from agent.core.text.phrases import message
from agent.notify.contract import NotSentError
from agent.notify.incident import Topic
from agent.notify.message import MAX_TEXT_LENGTH, NoticeMessage, dropped_message, one_line
from agent.notify.webhook.destination import SIGNATURE_HEADER, WebhookDestination
from agent.notify.webhook.formats import encode_pagerduty, encode_slack, encode_teams
from agent.system.quotations import replace_bodies
from tests.notify.messages import make_message
from tests.notify.servers import WebServerState, web_server
from tests.notify.test_command import destination_problems, kage
from tests.notify.test_config import config, config_error
from tests.notify.test_incident import incident, stored_message
from tests.notify.vendors import ROUTING_KEY, PagerDuty, Slack, Teams
from tests.support.in_process_agent import write_config

MARKUP = (
    *("<!channel>", "<@U123>", "<https://a.test|b>", "&lt;!here&gt;", "@everyone", "*a*", "`a`", "[a](b)"),
    *("{{DATE(2017-02-14T06:00:00Z)}}", "${a}", "@{a}", "<at>a</at>", "<AT id=0>"),
    *'<>&{}$@"\\\n😀語',
)
TEXTS = st.builds(
    lambda pieces, count: one_line("".join(pieces) * count),
    st.lists(st.sampled_from(MARKUP) | st.text(max_size=3), max_size=8),
    st.sampled_from((1, 2, MAX_TEXT_LENGTH)),
)
PAGER = '\n[notify.pager]\nkind = "webhook"\nurl = "http://127.0.0.1:{port}/"\nformat = "pagerduty"\n'
INCIDENTS = 'notices = ["incident"]\n'


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    path = tmp_path / "pagerduty"
    path.write_text(f"{ROUTING_KEY}\n")
    path.chmod(0o600)
    return path


def send(web: WebServerState, sent: NoticeMessage, body_format: Any, secret_file: Path | None = None) -> None:
    url = f"http://127.0.0.1:{web.port}/"
    parameters = WebhookParameters(url=url, format=body_format, secret_file=secret_file)
    asyncio.run(WebhookDestination(parameters).send(sent))


def visible(text: str) -> str:
    return "".join(text.replace("\u200b", "").split())


@pytest.mark.parametrize("language", ["en", "ja"])
@pytest.mark.parametrize(("body_format", "vendor"), [("slack", Slack), ("teams", Teams)])
def test_chat_shows_incident_and_its_resolution(body_format: str, vendor: Any, language: str) -> None:
    chat = vendor()
    opened, resolved = (stored_message(incident(resolved=state), language) for state in (False, True))
    with web_server(receive=chat.receive) as web:
        send(web, opened, body_format)
        send(web, resolved, body_format)
    assert all(part in chat.shown[0] for part in (opened.text, opened.left, "prod/shop/outage/7 (open)"))
    assert "prod/shop/outage/7 (resolved)" in chat.shown[1]


@settings(max_examples=40)
@given(text=TEXTS, left=TEXTS, is_incident=st.booleans())
@example(text="&" * MAX_TEXT_LENGTH, left="😀" * MAX_TEXT_LENGTH, is_incident=True)
@example(text="{" * MAX_TEXT_LENGTH, left="😀" * MAX_TEXT_LENGTH, is_incident=False)
@example(text="", left="", is_incident=True)
def test_any_text_is_accepted_and_shown_literally(text: str, left: str, is_incident: bool) -> None:
    sent = replace(stored_message(incident()) if is_incident else make_message(), text=text, left=left)
    slack, teams, pagerduty = Slack(), Teams(), PagerDuty()
    slack.receive(encode_slack(sent))
    teams.receive(encode_teams(sent))
    assert [visible(shown) for shown in (*slack.shown, *teams.shown)] == [visible(sent.body)] * 2
    assert {pagerduty.receive(event) for event in encode_pagerduty(sent, ROUTING_KEY)} == {202}
    (alert,) = (*pagerduty.open.values(), *pagerduty.resolved)
    assert f"[{sent.cluster}] {text}".startswith(alert.summary)
    assert (alert.custom_details["text"], alert.custom_details["left"]) == (text, left)


@pytest.mark.parametrize(
    "response", ["<html><title>&lt;!channel&gt;</title></html>", r'{"error": "\u003c!channel\u003e"}']
)
def test_mention_that_a_quotation_has_decoded_is_escaped_again(response: str) -> None:
    slack = Slack()
    assert slack.receive(encode_slack(make_message(replace_bodies(response)))) == 200
    assert "<!channel>" in slack.shown[0]


@pytest.mark.parametrize(
    ("url", "configured", "expected"),
    [
        ("https://hooks.slack.com/services/T/B/x", None, "slack"),
        ("https://Hooks.Slack-Gov.com:443/services/T/B/x", None, "slack"),
        ("https://hooks.slack.com/services/T/B/x", "json", "json"),
        ("https://hooks.slack.com/triggers/T/1/x", None, "json"),
        ("https://hooks.slack.com.example.com/services/x", None, "json"),
    ],
)
def test_only_incoming_webhook_of_slack_changes_the_default(url: str, configured: Any, expected: str) -> None:
    assert WebhookParameters(url=url, format=configured).format_used == expected


@pytest.mark.parametrize(("topic", "severity"), [(Topic.OUTAGE, "critical"), (Topic.STANDBY, "warning")])
def test_another_node_resolves_only_the_alert_of_its_incident(
    key_file: Path, topic: Topic, severity: str
) -> None:
    service, opened = PagerDuty(), stored_message(incident(topic=topic))
    resolution = replace(stored_message(incident(topic=topic, resolved=True)), node="db-02", id=99)
    with web_server(receive=service.receive) as web:
        for sent in (opened, replace(opened, node="db-02"), stored_message(incident("wiki"))):
            send(web, sent, "pagerduty", key_file)
        assert (len(service.open), service.resolved) == (2, [])
        send(web, resolution, "pagerduty", key_file)
    assert list(service.open) == ["prod/wiki/outage/7"]
    (alert,) = service.resolved
    assert (alert.summary, alert.severity, alert.component) == (f"[prod] {opened.text}", severity, "shop")
    assert not any(SIGNATURE_HEADER in post.headers for post in web.posts)


def test_longest_names_fit_the_deduplication_key() -> None:
    sent = stored_message(incident("s" * 63, Topic.STANDBY))
    sent = replace(sent, incident_id=str(sent.incident_id).replace("prod", "c" * 63))
    assert PagerDuty().receive(*encode_pagerduty(sent, ROUTING_KEY)) == 202


def test_report_of_dropped_notices_leaves_no_alert_open(key_file: Path) -> None:
    service = PagerDuty()
    dropped = dropped_message("a", "prod", 5, message("notices-unknown", before=5), language="en")
    with web_server(receive=service.receive) as web:
        send(web, dropped, "pagerduty", key_file)
    assert (service.open, len(service.resolved)) == ({}, 1)


def test_notify_test_resolves_its_alert_also_after_a_failed_attempt(
    tmp_path: Path, key_file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    service = PagerDuty(is_throttling_resolutions=True)
    with web_server(receive=service.receive) as web:
        table = f'{PAGER.format(port=web.port)}{INCIDENTS}secret_file = "{key_file}"\n'
        path = write_config(tmp_path, more=table)
        assert kage(path, "notify", "test", "--node", "a") == 1
        assert "HTTP 429" in capsys.readouterr().out
        service.is_throttling_resolutions = False
        assert kage(path, "notify", "test", "--node", "a") == 0
    assert (service.open, [alert.severity for alert in service.resolved]) == ({}, ["info"])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_routing_key_is_read_and_masked_whatever_surrounds_it(key_file: Path, encoding: str) -> None:
    key_file.write_bytes(f" {ROUTING_KEY}\t\r\n".encode(encoding))
    service = PagerDuty()
    with web_server(receive=service.receive) as web:
        send(web, stored_message(incident()), "pagerduty", key_file)
    assert service.open
    redact = make_redactor([f'{PAGER.format(port=1)}secret_file = "{key_file}"\n'])
    assert redact(f"sent {ROUTING_KEY}") == "sent (hidden)"


@pytest.mark.parametrize(
    ("key", "reason", "is_finding"),
    [("f" * 32, "check the integration key", False), (f"key={ROUTING_KEY}", "has 32 characters", True)],
)
def test_wrong_routing_key_is_reported_without_its_value(
    tmp_path: Path, key_file: Path, key: str, reason: str, is_finding: bool
) -> None:
    key_file.write_text(key)
    with web_server(receive=PagerDuty().receive) as web, pytest.raises(NotSentError, match=reason) as caught:
        send(web, stored_message(incident()), "pagerduty", key_file)
    table = f'{PAGER.format(port=1)}{INCIDENTS}secret_file = "{key_file}"\n'
    problems = destination_problems(write_config(tmp_path, more=table))
    assert bool(problems) == is_finding
    assert key[-32:] not in f"{caught.value}{problems}"


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        (INCIDENTS, "format: PagerDuty needs an integration key"),
        ('secret_file = "/k"\n', "format: PagerDuty can receive only incidents"),
        ('secret_file = "/k"\nnotices = ["incident", "drill"]\n', "notices: PagerDuty can receive only"),
    ],
)
def test_pagerduty_needs_a_key_and_only_incidents(keys: str, error: str) -> None:
    assert f"notify.pager.{error}" in config_error(PAGER.format(port=1) + keys)
    assert config(f'{PAGER.format(port=1)}{INCIDENTS}secret_file = "/k"\n').notify
