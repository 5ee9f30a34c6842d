"""Tests of the `[notify.NAME]` tables: parsing, validation errors that reveal no secrets, and IAM
permissions.
"""

import re
from ipaddress import ip_address
from pathlib import Path

import pytest

from agent.config.diff import plan
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.config.schema.notify import (
    CloudWatchParameters,
    ScriptParameters,
    SesParameters,
    SmtpParameters,
    SnsParameters,
    WebhookParameters,
)
from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.locations import InService
from agent.guided.conventions import NewCluster, render_config
from agent.notify.permissions import notice_permissions
from tests.config.fakes import GOOD, KITS, SOURCE

TOPIC = "arn:aws:sns:ap-northeast-1:123456789012:ops"
ALL_DESTINATIONS = f"""
[notify.topic]
kind = "sns"
topic = "{TOPIC}"
severity = "alarm"
hierarchies = ["app"]
notices = ["peer-lost", "resource-failed"]

[notify.mail-1]
kind = "ses"
sender = "kage@example.com"
to = ["ops@example.com"]
region = "eu-west-1"

[notify.mail-2]
kind = "smtp"
host = "mail.example.com"
sender = "kage@example.com"
to = ["ops@example.com"]
user = "kage"
password_file = "/etc/kagemusha/mail"

[notify.hook]
kind = "webhook"
url = "https://hooks.example.com/x?y=z"
secret_file = "/etc/kagemusha/hook"

[notify.script]
kind = "script"
command = ["/usr/local/bin/tell", "-v"]
limit = "5s"

[notify.figures]
kind = "cloudwatch"
interval = "2min"
alarm_topics = ["{TOPIC}"]
"""


def config(more: str) -> Config:
    return parse(GOOD + more, SOURCE, KITS)


def config_error(more: str) -> str:
    with pytest.raises(ConfigError) as refused:
        config(more)
    return str(refused.value)


def test_all_destination_kinds_are_parsed_in_file_order() -> None:
    topic, ses, smtp, hook, script, figures = config(ALL_DESTINATIONS).notify
    assert (topic.name, topic.table.severity, topic.table.hierarchies) == ("topic", Severity.ALARM, ("app",))
    assert topic.table.notices == (Kind.PEER_LOST, Kind.RESOURCE_FAILED)
    assert topic.parameters == SnsParameters(topic=TOPIC)
    assert isinstance(ses.parameters, SesParameters)
    assert isinstance(smtp.parameters, SmtpParameters)
    assert (smtp.parameters.port_used, smtp.parameters.tls) == (587, "starttls")
    assert isinstance(hook.parameters, WebhookParameters)
    assert hook.table.severity is Severity.WARNING
    assert script.parameters == ScriptParameters(command=("/usr/local/bin/tell", "-v"), limit_ms=5_000)
    assert figures.parameters == CloudWatchParameters(interval_ms=120_000, alarm_topics=(TOPIC,))


def test_adding_destinations_requires_no_restart_or_stop() -> None:
    running = {HierarchyId("app"): InService(NodeId("db-01"), [Tag("server")])}
    found = plan(config(""), config(ALL_DESTINATIONS), running)
    assert (found.restarts, found.stops, found.refusals, found.retiring) == ((), (), (), ())


@pytest.mark.parametrize(
    "url",
    [
        "http://hooks.example.com/s3cret",
        "ftp://hooks.example.com/s3cret",
        "https://user:s3cret@hooks.example.com/",
        "https:///s3cret",
        "https://hooks.example.com:99999/s3cret",
        "https://hooks.example.com/s3cret\\r\\nX-A: b",
        "https://hooks.example.com/s3cret x",
        "https://hooks.example.com/s3cret#x",
        "https://[::1/s3cret",
        "https://hooks.example.com/s3cret/" + "x" * 3_000,
        "//s3cret",
    ],
)
def test_invalid_webhook_url_error_gives_line_but_not_url(url: str) -> None:
    told = config_error(f'\n[notify.hook]\nkind = "webhook"\nurl = "{url}"\n')
    line = (GOOD + "\n[notify.hook]\nkind\n").count("\n") + 1
    assert told.startswith(f"{SOURCE}:{line}: notify.hook.url: ")
    assert "s3cret" not in told


@pytest.mark.parametrize(
    "url", ["http://127.0.0.1:8080/x", "http://[::1]/", "http://localhost/x", "https://a.b"]
)
def test_webhook_accepts_https_and_loopback_http_urls(url: str) -> None:
    assert config(f'\n[notify.hook]\nkind = "webhook"\nurl = "{url}"\n').notify


def permissions(more: str) -> list[tuple[str, tuple[str, ...], tuple[str, ...]]]:
    return [
        (each.why, each.actions, each.resources) for each in notice_permissions(config(more), NodeId("db-01"))
    ]


def test_ses_permission_covers_sender_recipients_and_parent_domains() -> None:
    ((_, _, arns),) = permissions('\n[notify.m]\nkind = "ses"\nsender = "a@mail.b.jp"\nto = ["c@d.org"]\n')
    named = {arn.partition(":identity/")[2] for arn in arns if ":identity/" in arn}
    assert named == {"a@mail.b.jp", "mail.b.jp", "b.jp", "c@d.org", "d.org"}


def test_permissions_are_limited_to_configured_destinations() -> None:
    own = "arn:{partition}:ses:eu-west-1:{account}:"
    identities = [f"{own}identity/{each}" for each in ("example.com", "kage@example.com", "ops@example.com")]
    assert permissions(ALL_DESTINATIONS) == [
        ("NotifyTopic", ("sns:Publish",), (TOPIC,)),
        ("NotifyMail1", ("ses:SendEmail",), (*identities, f"{own}configuration-set/*")),
        ("NotifyFigures", ("cloudwatch:PutMetricData",), ("*",)),
        (
            "NotifyFiguresAlarms",
            ("cloudwatch:PutMetricAlarm",),
            ("arn:{partition}:cloudwatch:{region}:{account}:alarm:kagemusha shop: *",),
        ),
    ]
    (_, mail, figures, _) = notice_permissions(config(ALL_DESTINATIONS), None)
    assert mail.conditions == {"StringEquals": {"ses:FromAddress": "kage@example.com"}}
    assert figures.conditions == {"StringEquals": {"cloudwatch:namespace": "Kagemusha"}}
    assert permissions("") == []


def test_manual_documents_every_destination_kind() -> None:
    page = (Path(__file__).parents[2] / "docs" / "reference" / "notifications.md").read_text()
    for kind in ("sns", "ses", "smtp", "webhook", "script", "cloudwatch"):
        assert f'kind = "{kind}"' in page


def test_misspelled_notice_kind_gets_suggestion_instead_of_list() -> None:
    error = config_error(ALL_DESTINATIONS.replace("peer-lost", "incidents"))
    assert error.endswith('unknown value "incidents"; did you mean "incident"?')


def test_example_destination_of_new_cluster_receives_only_incidents() -> None:
    nodes = {"a": ip_address("10.0.0.1"), "b": ip_address("10.0.0.2")}
    text = render_config(NewCluster(name="shop", nodes=nodes))
    (pager,) = parse(re.sub(r"(?m)^# (?=\[|\w+ = )", "", text), SOURCE, KITS).notify
    assert pager.table.notices == (Kind.INCIDENT,)
