"""Tests of the SNS, SES and CloudWatch destinations against the fake AWS server: delivered content and
errors.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import boto3
import pytest

from agent.aws import AwsSession
from agent.config.load import parse
from agent.config.schema.notify import (
    CloudWatchParameters,
    NotifySetup,
    NotifyTable,
    SesParameters,
    SnsParameters,
)
from agent.core.effects import Severity
from agent.notify.aws import SesDestination, SnsDestination
from agent.notify.cloudwatch import CloudWatch, NodeMetrics
from agent.notify.contract import NotSentError
from agent.notify.factory import RegionalSessions, open_destination
from agent.notify.filters import NoticeFilter
from agent.notify.metrics_publisher import MetricsPublisher
from agent.notify.permissions import notice_permissions
from agent.storage.notice_log import NoticeLog
from tests.aws_server import REGION, AwsServer, Rule
from tests.config.fakes import GOOD, KITS, SOURCE
from tests.notify.messages import ME, make_message, notice
from tests.notify.test_incident import incident, stored_message
from tests.support.services import make_conditions
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from mypy_boto3_cloudwatch import CloudWatchClient
    from mypy_boto3_ses import SESClient

METRICS = NodeMetrics(nodes_alive=2, in_service={"garoon": True, "mail": False})
MISSING_TOPIC = f"arn:aws:sns:{REGION}:123456789012:none"


@asynccontextmanager
async def session() -> AsyncIterator[AwsSession]:
    with closing(AwsSession(REGION, read_timeout_ms=5_000)) as made:
        yield made


@pytest.fixture
def clients(aws_server: AwsServer) -> Iterator[Any]:
    made = []

    def make(service: str) -> Any:
        made.append(boto3.Session(region_name=REGION).client(service))  # type: ignore[call-overload]
        return made[-1]

    yield make
    for each in made:
        each.close()


def subscribe(clients: Any, name: str) -> tuple[str, str]:
    """Create an SNS topic with a subscribed SQS queue, and return the topic's ARN and the queue's URL."""
    is_fifo = name.endswith(".fifo")
    sns, sqs = clients("sns"), clients("sqs")
    topic = sns.create_topic(Name=name, Attributes={"FifoTopic": "true"} if is_fifo else {})["TopicArn"]
    queue = sqs.create_queue(QueueName=name, Attributes={"FifoQueue": "true"} if is_fifo else {})["QueueUrl"]
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=f"arn:aws:sqs:{REGION}:123456789012:{name}")
    return topic, queue


@on_loop
async def test_sns_accepts_long_japanese_incident_and_passes_its_id_on(clients: Any) -> None:
    topic, queue = subscribe(clients, "pager")
    async with session() as aws:
        await SnsDestination(SnsParameters(topic=topic), aws).send(
            stored_message(incident(output="障害" * 99), "ja")
        )
    received = json.loads(clients("sqs").receive_message(QueueUrl=queue)["Messages"][0]["Body"])
    assert received["Subject"].startswith("[prod] shop is down")
    assert "shop が停止しました" in received["Message"]
    assert received["MessageAttributes"]["incident_id"]["Value"] == "prod/shop/outage/7"


@pytest.mark.parametrize("name", ["ops", "ops.fifo"])
@on_loop
async def test_sns_subscribers_receive_subject_body_and_attributes(clients: Any, name: str) -> None:
    topic, queue = subscribe(clients, name)
    async with session() as aws:
        destination = SnsDestination(SnsParameters(topic=topic), aws)
        await destination.warm_up()
        await destination.send(make_message())
        await destination.send(make_message("then this", 8))
    got = clients("sqs").receive_message(QueueUrl=queue, MaxNumberOfMessages=10)["Messages"]
    told = [json.loads(each["Body"]) for each in got]
    if not name.endswith(".fifo"):  # Only a FIFO topic preserves the order of delivery.
        told.sort(key=lambda each: "then this" in each["Message"])
    first, second = told
    assert "then this" in second["Message"]
    assert first["Subject"] == "[shop] ALARM db-01: resource-failed garoon/ip-vip"
    assert first["Message"] == make_message().body
    attributes_told = {key: value["Value"] for key, value in first["MessageAttributes"].items()}
    assert attributes_told == {
        "cluster": "shop",
        "node": "db-01",
        "severity": "alarm",
        "kind": "resource-failed",
        "hierarchy": "garoon",
    }


@on_loop
async def test_fifo_topic_deduplicates_retry_but_not_reused_id(clients: Any) -> None:
    """IDs are not unique: all test notifications share one ID, and a recreated notice log starts at 1
    again.
    """
    topic, queue = subscribe(clients, "again.fifo")
    async with session() as aws:
        destination = SnsDestination(SnsParameters(topic=topic), aws)
        await destination.send(make_message())
        await destination.send(replace(make_message("once more"), time="2026-11-22T15:23:45.000Z"))
        await destination.send(make_message())  # A retry after a lost response is deduplicated.
    got = clients("sqs").receive_message(QueueUrl=queue, MaxNumberOfMessages=10)["Messages"]
    assert [("once more" in each["Body"]) for each in got] == [False, True]


@pytest.mark.parametrize(
    ("rule", "words"),
    [
        (None, "NotFound"),
        (Rule(fault="error", status=400, code="Throttling"), "Throttling"),
        (Rule(fault="error", status=403, code="AuthorizationError"), "AuthorizationError"),
        (Rule(fault="error", status=500, code="InternalError"), "InternalError"),
        (Rule(fault="drop-before"), "Publish"),
        (Rule(fault="drop-after"), "Publish"),
    ],
)
@on_loop
async def test_sns_publish_failure_names_topic_and_cause(
    aws_server: AwsServer, rule: Rule | None, words: str
) -> None:
    if rule is not None:
        aws_server.control.set_faults(rule)
    async with session() as aws:
        with pytest.raises(NotSentError, match=words) as caught:
            await SnsDestination(SnsParameters(topic=MISSING_TOPIC), aws).send(make_message())
    assert str(caught.value).startswith(f"{MISSING_TOPIC}: Publish: ")


@on_loop
async def test_ses_sends_mail_only_from_verified_sender(clients: Any) -> None:
    ses = cast("SESClient", clients("ses"))
    parameters = SesParameters(sender="kage@example.com", to=("ops@example.com", "boss@example.com"))
    async with session() as aws:
        destination = SesDestination(parameters, aws)
        await destination.warm_up()
        with pytest.raises(NotSentError, match="SES: SendEmail: MessageRejected"):
            await destination.send(make_message())
        ses.verify_email_identity(EmailAddress="kage@example.com")
        await destination.send(make_message())
    assert ses.get_send_quota()["SentLast24Hours"] == 2.0, "one for each recipient"


def dimensions(cloudwatch: CloudWatchClient, metric: str) -> list[dict[str, str]]:
    """Return the dimensions of each CloudWatch metric with the name `metric`."""
    listed = cloudwatch.list_metrics(Namespace="Kagemusha", MetricName=metric)["Metrics"]
    return [{each["Name"]: each["Value"] for each in found["Dimensions"]} for found in listed]


@on_loop
async def test_cloudwatch_receives_metrics_and_alarms(clients: Any, aws_server: AwsServer) -> None:
    cloudwatch = cast("CloudWatchClient", clients("cloudwatch"))
    parameters = CloudWatchParameters(alarm_topics=(MISSING_TOPIC,), interval_ms=90_000)
    async with session() as aws:
        destination = CloudWatch(parameters, "shop", "db-01", aws)
        await destination.warm_up()
        await destination.put(3, METRICS)
        for _ in range(2):
            await destination.put_alarms(("garoon", "mail"))
    here = {"Cluster": "shop", "Node": "db-01"}
    assert dimensions(cloudwatch, "NodesAlive") == dimensions(cloudwatch, "Notices") == [here]
    assert dimensions(cloudwatch, "Reports") == [{"Cluster": "shop"}]
    assert dimensions(cloudwatch, "InService") == [
        {"Cluster": "shop", "Hierarchy": name} for name in ("garoon", "mail")
    ]
    alarms = {each["AlarmName"]: each for each in cloudwatch.describe_alarms()["MetricAlarms"]}
    assert set(alarms) == {
        "kagemusha shop: db-01 is silent",
        "kagemusha shop: garoon is not in service",
        "kagemusha shop: mail is not in service",
    }
    for alarm in alarms.values():
        assert (alarm["TreatMissingData"], alarm["ComparisonOperator"]) == ("breaching", "LessThanThreshold")
        assert (alarm["AlarmActions"], alarm["OKActions"], alarm["Period"]) == (
            [MISSING_TOPIC],
            [MISSING_TOPIC],
            120,
        )
    assert alarms["kagemusha shop: garoon is not in service"]["Statistic"] == "Maximum"


@on_loop
async def test_no_cloudwatch_alarm_is_created_without_alarm_topics(aws_server: AwsServer) -> None:
    async with session() as aws:
        await CloudWatch(CloudWatchParameters(), "shop", "db-01", aws).put_alarms(("garoon",))
    assert aws_server.control.journal() == []


@on_loop
async def test_notice_count_accumulates_until_metrics_are_published(
    aws_server: AwsServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log, puts = NoticeLog(tmp_path / "events.jsonl", ME), list[int]()
    log.add(notice("before"))
    async with session() as aws:
        cloudwatch = CloudWatch(CloudWatchParameters(), "shop", "db-01", aws)
        put = cloudwatch.put

        async def counted(notices: int, figures: NodeMetrics | None = None) -> None:
            await put(notices, figures)
            puts.append(notices)

        cloudwatch.put = counted  # type: ignore[method-assign]
        wants = NoticeFilter(NotifyTable(kind="cloudwatch", severity=Severity.ALARM), {})
        meter = MetricsPublisher(
            "figures",
            cloudwatch,
            wants,
            log,
            get_metrics=lambda: METRICS,
            hierarchies=("garoon",),
            conditions=make_conditions(),
            interval_ms=5,
        )
        aws_server.control.set_faults(
            Rule(operation="*:PutMetricData", fault="error", status=500, code="InternalError")
        )
        task = asyncio.create_task(meter.run())
        try:
            log.add(notice("1"))
            await until(lambda: len(aws_server.control.journal()) > 1)
            log.add(notice("2"))
            log.add(notice("not for it", severity=Severity.WARNING))
            aws_server.control.set_faults()
            await until(lambda: len(puts) > 2)
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
    assert sum(puts) == 2
    assert caplog.text.count("cannot publish metrics") == 1


@on_loop
async def test_declared_permissions_match_aws_calls_made(aws_server: AwsServer) -> None:
    table = NotifyTable(kind="sns")
    setups = (
        NotifySetup(name="topic", table=table, parameters=SnsParameters(topic=MISSING_TOPIC)),
        NotifySetup(name="mail", table=table, parameters=SesParameters(sender="a@b.c", to=("a@b.c",))),
        NotifySetup(
            name="figures", table=table, parameters=CloudWatchParameters(alarm_topics=(MISSING_TOPIC,))
        ),
    )
    config = replace(parse(f'{GOOD}[aws]\nregion = "{REGION}"\n', SOURCE, KITS), notify=setups)
    with closing(RegionalSessions(config)) as sessions:
        for setup in setups:
            destination = open_destination(setup, "shop", "db-01", sessions)
            with suppress(
                NotSentError
            ):  # Only the calls matter, so errors for missing resources are ignored.
                if isinstance(destination, CloudWatch):
                    await destination.put(1, METRICS)
                    await destination.put_alarms(("app",))
                else:
                    await destination.send(make_message())
    called = {each.operation.replace("monitoring:", "cloudwatch:") for each in aws_server.control.journal()}
    assert called == {action for each in notice_permissions(config, None) for action in each.actions}
