"""Publishes node metrics to CloudWatch, and creates CloudWatch alarms on them if alarm topics are configured.

A cluster that is completely down cannot send notices, but CloudWatch can detect that its metrics have
stopped. Both kinds of alarm therefore treat missing data as breaching.
"""

import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from agent.aws import AwsSession
from agent.aws.errors import AwsError
from agent.config.schema.notify import CloudWatchParameters
from agent.notify.contract import NotSentError

EVALUATION_PERIODS = (
    3  # Consecutive breaching periods that trigger an alarm, so that one lost update does not.
)
CLUSTER_METRIC = "Reports"  # Every node adds to this one series, so it ends only if all nodes are silent.
MAX_METRICS_PER_CALL = 1_000  # the limit of PutMetricData


@dataclass(frozen=True)
class NodeMetrics:
    """A snapshot of the values that a node publishes as CloudWatch metrics."""

    nodes_alive: int  # including this node
    # hierarchy name -> whether all of its resources are in service on this node
    in_service: Mapping[str, bool]
    may_be_clone: bool = False  # If true, the values would be mistaken for those of the real node.


class CloudWatch:
    """Writes one node's metrics and alarm definitions to CloudWatch."""

    def __init__(self, parameters: CloudWatchParameters, cluster: str, node: str, aws: AwsSession) -> None:
        self._parameters, self._cluster, self._node, self._aws = parameters, cluster, node, aws

    async def warm_up(self) -> None:
        """Preload the CloudWatch client, ignoring errors."""
        with suppress(AwsError):
            await self._aws.load("cloudwatch")

    async def put(self, notices: int, metrics: NodeMetrics | None = None) -> None:
        """Publish the number of `notices` since the previous call and, if given, the node's `metrics`.

        Raise NotSentError on failure.
        """
        data = list(self._data(notices, metrics))
        for first in range(0, len(data), MAX_METRICS_PER_CALL):
            await self._call(
                "put_metric_data",
                Namespace=self._parameters.namespace,
                MetricData=data[first : first + MAX_METRICS_PER_CALL],
            )

    async def put_alarms(self, hierarchies: Iterable[str]) -> None:
        """Create or update the CloudWatch alarms for this node and for `hierarchies`, preserving their
        current state.

        Do nothing if no alarm topics are configured. Raise NotSentError on failure.
        """
        if not self._parameters.alarm_topics:
            return
        await self._put_alarm(
            f"{self._node} is silent",
            "NodesAlive",
            "SampleCount",
            {"Cluster": self._cluster, "Node": self._node},
        )
        for hierarchy in hierarchies:
            dimensions = {"Cluster": self._cluster, "Hierarchy": hierarchy}
            await self._put_alarm(f"{hierarchy} is not in service", "InService", "Maximum", dimensions)

    async def _put_alarm(
        self, title: str, metric: str, statistic: str, dimensions: Mapping[str, str]
    ) -> None:
        """Create or update a CloudWatch alarm that fires when the metric's statistic is below 1 or has no
        data.
        """
        minutes = -(-self._parameters.interval_ms // 60_000)
        topics = list(self._parameters.alarm_topics)
        await self._call(
            "put_metric_alarm",
            AlarmName=f"{alarm_prefix(self._cluster)}{title}",
            AlarmDescription=f"Managed by Kagemusha on {self._node}. "
            "Manual changes are overwritten when the agent next starts.",
            Namespace=self._parameters.namespace,
            MetricName=metric,
            Dimensions=_dimensions(dimensions),
            Statistic=statistic,
            Period=60 * minutes,
            EvaluationPeriods=EVALUATION_PERIODS,
            Threshold=1.0,
            ComparisonOperator="LessThanThreshold",
            TreatMissingData="breaching",
            AlarmActions=topics,
            OKActions=topics,
        )

    def _data(self, notices: int, metrics: NodeMetrics | None) -> Iterator[dict[str, Any]]:
        node_dimensions = {"Cluster": self._cluster, "Node": self._node}
        yield _datum("Notices", notices, node_dimensions)
        if metrics is not None:
            yield _datum("NodesAlive", metrics.nodes_alive, node_dimensions)
            yield _datum(CLUSTER_METRIC, 1, {"Cluster": self._cluster})
            for hierarchy, in_service in metrics.in_service.items():
                yield _datum("InService", int(in_service), {"Cluster": self._cluster, "Hierarchy": hierarchy})

    async def _call(self, operation: str, **parameters: Any) -> None:
        try:
            await self._aws.call("cloudwatch", operation, **parameters)
        except AwsError as error:
            raise NotSentError(f"CloudWatch: {error}") from error


def alarm_prefix(cluster: str) -> str:
    """Return the name prefix of a cluster's CloudWatch alarms."""
    return f"kagemusha {cluster}: "


def _datum(name: str, value: int, dimensions: Mapping[str, str]) -> dict[str, Any]:
    return {
        "MetricName": name,
        "Value": float(value),
        "Unit": "Count",
        "Timestamp": time.time(),
        "Dimensions": _dimensions(dimensions),
    }


def _dimensions(dimensions: Mapping[str, str]) -> list[dict[str, str]]:
    return [{"Name": name, "Value": value} for name, value in dimensions.items()]
