"""Tests of the check that the SNS topics of a configuration have confirmed subscriptions."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from agent.aws import AwsSession
from agent.aws.errors import error_from_response
from agent.config.load import parse
from agent.doctor.checks import run_checks
from agent.doctor.subscriptions import check_subscriptions, describe_subscriptions, subscription_permissions
from recovery_kits.registry import kits
from tests.support.small_cluster import ALONE, cluster_tables

TOPIC, ADDRESS = "arn:aws:sns:ap-northeast-1:123456789012:ops", "ops@example.com"
DESTINATIONS = f"""
[notify.mail]
kind = "sns"
topic = "{TOPIC}"
[notify.metrics]
kind = "cloudwatch"
alarm_topics = ["{TOPIC}"]
"""
TEXT = cluster_tables(settings=f'{ALONE}\nrecipients = ["{ADDRESS}"]') + DESTINATIONS
CONFIG = parse(TEXT, Path("cluster.toml"), kits())
CONFIRMED = {"Protocol": "email", "Endpoint": ADDRESS, "SubscriptionArn": f"{TOPIC}:1"}
HOOK = CONFIRMED | {"Protocol": "https", "Endpoint": "https://example.com/secret"}
PENDING, DELETED = {"SubscriptionArn": "PendingConfirmation"}, {"SubscriptionArn": "Deleted"}
DENIAL = error_from_response("sns", "ListSubscriptionsByTopic", "AuthorizationError", text="no", status=403)


@pytest.mark.parametrize(
    ("pages", "expected"),
    [
        ([[HOOK], [CONFIRMED]], [("ok", "is confirmed")]),
        ([[CONFIRMED | PENDING]], [("warning", f"sends nothing to {ADDRESS}")]),
        ([[CONFIRMED, HOOK | PENDING]], [("warning", "sends nothing to an https endpoint,")]),
        ([[CONFIRMED | DELETED]], [("warning", "messages are lost"), ("warning", f"recipient {ADDRESS}")]),
        ([[HOOK]], [("ok", "is confirmed"), ("warning", f"recipient {ADDRESS} has no subscription")]),
        (DENIAL, [("warning", "were not checked: AuthorizationError")]),
    ],
)
def test_pending_and_lost_subscriptions_and_a_denial_are_warnings(monkeypatch, pages, expected):
    async def call(_session, _service, _operation, **request):
        if pages is DENIAL:
            raise DENIAL
        index = int(request.get("NextToken", 0))
        return {"Subscriptions": pages[index]} | ({"NextToken": str(index + 1)} if pages[index + 1 :] else {})

    monkeypatch.setattr(AwsSession, "call", call)
    verdicts = list(check_subscriptions(CONFIG, asyncio.run(describe_subscriptions(CONFIG))))
    assert len(verdicts) == len(expected), verdicts
    for verdict, (outcome, words) in zip(verdicts, expected, strict=True):
        assert verdict.outcome.value == outcome
        assert words in verdict.text


def test_permission_covers_only_the_configured_topic():
    assert [permission.resources for permission in subscription_permissions(CONFIG)] == [(TOPIC,)]


def test_doctor_reads_the_subscriptions_from_sns(aws_server):
    with closing(aws_server._client("sns")) as sns:
        sns.create_topic(Name="ops")
        sns.subscribe(TopicArn=TOPIC, Protocol="email", Endpoint=ADDRESS)
    verdicts = asyncio.run(run_checks(CONFIG, "db-01"))
    assert [verdict.outcome.value for check, verdict in verdicts if check.name == "subscriptions"] == ["ok"]
