"""Computes the IAM permissions that a node's role needs for its notification destinations."""

from collections.abc import Iterator

from agent.config.model import Config
from agent.config.schema.notify import CloudWatchParameters, NotifySetup, SesParameters, SnsParameters
from agent.core.ids import NodeId
from agent.notify.cloudwatch import alarm_prefix
from recovery_kits.contract import Permission


def notice_permissions(config: Config, _node: NodeId | None) -> Iterator[Permission]:
    """Yield the IAM permissions for all notification destinations.

    Every node sends its own notices, so all nodes need the same permissions.
    """
    for setup in config.notify:
        yield from _destination_permissions(setup, config.cluster.name)


def _destination_permissions(setup: NotifySetup, cluster: str) -> Iterator[Permission]:
    name = "".join(
        part.capitalize() for part in "".join(c if c.isalnum() else " " for c in setup.name).split()
    )
    match setup.parameters:
        case SnsParameters() as sns:
            yield Permission(why=f"Notify{name}", actions=("sns:Publish",), resources=(sns.topic,))
        case SesParameters() as ses:
            arn_prefix = f"arn:{{partition}}:ses:{ses.region or '{region}'}:{{account}}:"
            yield Permission(
                why=f"Notify{name}",
                actions=("ses:SendEmail",),
                resources=(
                    *(f"{arn_prefix}identity/{identity}" for identity in _identities(ses)),
                    f"{arn_prefix}configuration-set/*",  # An identity may have a default configuration set.
                ),
                conditions={"StringEquals": {"ses:FromAddress": ses.sender}},
            )
        case CloudWatchParameters() as cloudwatch:
            yield Permission(
                why=f"Notify{name}",
                actions=("cloudwatch:PutMetricData",),
                conditions={"StringEquals": {"cloudwatch:namespace": cloudwatch.namespace}},
            )
            if cloudwatch.alarm_topics:
                arn_prefix = (
                    f"arn:{{partition}}:cloudwatch:{cloudwatch.region or '{region}'}:{{account}}:alarm:"
                )
                yield Permission(
                    why=f"Notify{name}Alarms",
                    actions=("cloudwatch:PutMetricAlarm",),
                    resources=(f"{arn_prefix}{alarm_prefix(cluster)}*",),
                )


def _identities(ses: SesParameters) -> list[str]:
    """Return the SES identities that IAM may check: the sender, the recipients, and all of their parent
    domains.
    """
    identities = {ses.sender, *ses.to}
    for address in (ses.sender, *ses.to):
        labels = address.partition("@")[2].split(".")
        identities |= {".".join(labels[first:]) for first in range(len(labels) - 1)}
    return sorted(identities)
