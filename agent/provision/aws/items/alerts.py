"""The SNS topic for the cluster's notices, its subscriptions, and the alarm for a silent cluster."""

from collections.abc import Collection, Iterator
from typing import Any

from botocore import xform_name

from agent.notify.cloudwatch import CLUSTER_METRIC, EVALUATION_PERIODS
from agent.provision.aws.account import Account, Request
from agent.provision.aws.hcl import Link, Resource
from agent.provision.aws.items.base import Item

_MISSING = "NotFound"


class Topic(Item, frozen=True, tag="topic"):
    """An SNS topic."""

    arn: str

    @property
    def name(self) -> str:
        """Return the last part of the ARN."""
        return self.arn.rpartition(":")[2]

    def describe(self) -> str:
        return f"SNS topic {self.name}"

    def exists(self, account: Account) -> bool:
        """Return whether the account has the topic."""
        return account.find("sns", "GetTopicAttributes", _MISSING, TopicArn=self.arn) is not None

    def create(self, account: Account) -> Iterator[Request]:
        yield Request("sns", "CreateTopic", {"Name": self.name, **account.tagging()})

    def delete(self, account: Account) -> Iterator[Request]:
        if self.exists(account):
            yield Request("sns", "DeleteTopic", {"TopicArn": self.arn}, _MISSING)

    def find_use(self, account: Account, leaving: Collection[Item]) -> str:
        if any(item not in leaving for item in _list_subscriptions(account, self.arn)):
            return "it has other subscribers"
        return _find_other_alarms(account, self.arn, leaving)

    def resources(self, account: Account) -> Iterator[Resource]:
        arguments = {"name": self.name, "tags": account.tags}
        yield Resource("aws_sns_topic", self.arn, arguments, self.arn if self.exists(account) else "")


class Subscription(Item, frozen=True, tag="subscription"):
    """The subscription of an email address. An unconfirmed one has no ARN, and expires by itself."""

    topic: str
    address: str

    def describe(self) -> str:
        return f"subscription of {self.address} to the {Topic(self.topic).describe()}"

    def exists(self, account: Account) -> bool:
        """Return whether the address is subscribed, or has been asked to confirm."""
        return self in _list_subscriptions(account, self.topic)

    def find_arn(self, account: Account) -> str:
        """Return the subscription's ARN, or "" unless it is confirmed."""
        arn = _list_subscriptions(account, self.topic).get(self, "")
        return arn if arn.startswith("arn:") else ""

    def create(self, _account: Account) -> Iterator[Request]:
        yield Request(
            "sns", "Subscribe", {"TopicArn": self.topic, "Protocol": "email", "Endpoint": self.address}
        )

    def delete(self, account: Account) -> Iterator[Request]:
        if arn := self.find_arn(account):
            yield Request("sns", "Unsubscribe", {"SubscriptionArn": arn}, _MISSING)

    def find_use(self, account: Account, leaving: Collection[Item]) -> str:
        return _find_other_alarms(account, self.topic, leaving)

    def resources(self, account: Account) -> Iterator[Resource]:
        topic = Link("aws_sns_topic", "arn", self.topic)
        arguments = {"topic_arn": topic, "protocol": "email", "endpoint": self.address}
        name = f"{Topic(self.topic).name} {self.address}"
        yield Resource("aws_sns_topic_subscription", name, arguments, self.find_arn(account))


class Alarm(Item, frozen=True, tag="alarm"):
    """A CloudWatch alarm that fires when no node of a cluster publishes metrics."""

    name: str
    namespace: str
    cluster: str
    topic: str

    def describe(self) -> str:
        return f'CloudWatch alarm "{self.name}"'

    def exists(self, account: Account) -> bool:
        """Return whether the account has the alarm."""
        return bool(account.call("cloudwatch", "DescribeAlarms", AlarmNames=[self.name]).get("MetricAlarms"))

    def create(self, account: Account) -> Iterator[Request]:
        dimensions = [{"Name": "Cluster", "Value": self.cluster}]
        yield Request(
            "cloudwatch", "PutMetricAlarm", self._define(dimensions, self.topic) | account.tagging()
        )

    def delete(self, account: Account) -> Iterator[Request]:
        if self.exists(account):
            yield Request("cloudwatch", "DeleteAlarms", {"AlarmNames": [self.name]}, "ResourceNotFound")

    def resources(self, account: Account) -> Iterator[Resource]:
        definition = self._define({"Cluster": self.cluster}, Link("aws_sns_topic", "arn", self.topic))
        arguments = {xform_name(key): value for key, value in definition.items()} | {"tags": account.tags}
        import_id = self.name if self.exists(account) else ""
        yield Resource("aws_cloudwatch_metric_alarm", Topic(self.topic).name, arguments, import_id)

    def _define(self, dimensions: object, topic: object) -> dict[str, Any]:
        return {
            "AlarmName": self.name,
            "AlarmDescription": f"No node of {self.cluster} reports to CloudWatch. Check the instances.",
            "Namespace": self.namespace,
            "MetricName": CLUSTER_METRIC,
            "Dimensions": dimensions,
            "Statistic": "Sum",
            "Period": 60,
            "EvaluationPeriods": EVALUATION_PERIODS,
            "Threshold": 1,
            "ComparisonOperator": "LessThanThreshold",
            "TreatMissingData": "breaching",
            "AlarmActions": [topic],
            "OKActions": [topic],
        }


def _list_subscriptions(account: Account, topic: str) -> dict[Subscription, str]:
    found = account.find("sns", "ListSubscriptionsByTopic", _MISSING, TopicArn=topic) or {}
    return {
        Subscription(topic, item["Endpoint"]): item["SubscriptionArn"]
        for item in found.get("Subscriptions", ())
        if item["SubscriptionArn"] != "Deleted"
    }


def _find_other_alarms(account: Account, topic: str, leaving: Collection[Item]) -> str:
    own = {item.name for item in leaving if isinstance(item, Alarm)}
    for alarm in account.call("cloudwatch", "DescribeAlarms", ActionPrefix=topic).get("MetricAlarms", ()):
        if alarm["AlarmName"] not in own and topic in alarm["AlarmActions"]:
            return f'the alarm "{alarm["AlarmName"]}" notifies the topic'
    return ""
