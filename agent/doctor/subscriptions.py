"""Checks that the SNS topics of the notification destinations have subscribers who receive messages.

Publishing succeeds without any subscriber, so the agents cannot notice this. All findings are warnings.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Any

from agent.aws import AwsError
from agent.aws.errors import NETWORK_HINT
from agent.config.model import Config
from agent.config.records import RECIPIENTS, read_records
from agent.config.schema.notify import CloudWatchParameters, SnsParameters
from agent.doctor.contract import DoctorVerdict, ok, warning
from agent.notify.factory import RegionalSessions
from recovery_kits.contract import Permission

MAX_PAGES = 20  # A page lists 100 subscriptions.
# The state of each subscription that exists, by its endpoint: True if it is confirmed.
Subscribers = Mapping[str, bool]
SubscriptionFacts = Mapping[str, Subscribers | AwsError]  # By the topic's ARN.


def topics_of(config: Config) -> list[str]:
    """Return the ARNs of the topics that receive the cluster's notices or its CloudWatch alarms."""
    topics = set[str]()
    for setup in config.notify:
        if isinstance(setup.parameters, SnsParameters):
            topics.add(setup.parameters.topic)
        elif isinstance(setup.parameters, CloudWatchParameters):
            topics.update(setup.parameters.alarm_topics)
    return sorted(topics)


def subscription_permissions(config: Config) -> Iterator[Permission]:
    """Yield the optional permission to list the subscriptions of each topic."""
    for topic in topics_of(config):
        yield Permission(why="Doctor", actions=("sns:ListSubscriptionsByTopic",), resources=(topic,))


async def describe_subscriptions(config: Config) -> SubscriptionFacts:
    """Fetch the subscribers of all topics, or the error that has prevented it."""
    topics = topics_of(config)
    with closing(RegionalSessions(config)) as sessions:
        found = await asyncio.gather(*(_list_subscribers(sessions, topic) for topic in topics))
    return dict(zip(topics, found, strict=True))


async def _list_subscribers(sessions: RegionalSessions, topic: str) -> Subscribers | AwsError:
    aws, subscribers = sessions.for_region(SnsParameters(topic=topic).region), dict[str, bool]()
    page: dict[str, Any] = {}
    for _ in range(MAX_PAGES):
        token = {"NextToken": page["NextToken"]} if page else {}
        try:
            page = await aws.call("sns", "list_subscriptions_by_topic", TopicArn=topic, **token)
        except AwsError as error:
            return error
        for item in page.get("Subscriptions", ()):
            # Any other endpoint may be a URL with a secret.
            name = item["Endpoint"] if "email" in item["Protocol"] else f"an {item['Protocol']} endpoint"
            if item["SubscriptionArn"] != "Deleted":
                subscribers[name] = subscribers.get(name) or item["SubscriptionArn"].startswith("arn:")
        if not page.get("NextToken"):
            break
    return subscribers


def check_subscriptions(config: Config, topics: SubscriptionFacts) -> Iterator[DoctorVerdict]:
    """Report pending subscriptions, topics without any, and recorded recipients who have lost theirs."""
    for topic, subscribers in topics.items():
        command = (
            f"aws sns subscribe --region {SnsParameters(topic=topic).region} --topic-arn {topic} "
            "--protocol email --notification-endpoint ADDRESS"
        )
        if isinstance(subscribers, AwsError):
            remedy = NETWORK_HINT if subscribers.unanswered else "check that the topic exists"
            text = f"the subscriptions of {topic} were not checked: {subscribers.code}: {subscribers.text}"
            yield warning(text, subscribers.step or remedy)
        elif not subscribers:
            yield warning(f"{topic} has no subscription, so its messages are lost", command)
        elif all(subscribers.values()):
            yield ok(f"every subscription of {topic} is confirmed")
        else:
            pending = ", ".join(name for name in sorted(subscribers) if not subscribers[name])
            yield warning(
                f"{topic} sends nothing to {pending}, because the subscription is pending confirmation",
                f"open the link in the email from SNS, or request another one: {command}",
            )
    known = [subscribers for subscribers in topics.values() if not isinstance(subscribers, AwsError)]
    if known and len(known) == len(topics):
        for address in read_records(config.text).get(RECIPIENTS, ()):
            if not any(address in subscribers for subscribers in known):
                yield warning(
                    f"the recipient {address} has no subscription, and receives no alerts",
                    f"repeat `kage aws setup` with --notify {address}, and open the link in the email",
                )
