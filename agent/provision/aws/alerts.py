"""Plans `kage aws setup --notify`."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from textwrap import indent

from agent.config.records import RECIPIENTS, render_setting
from agent.config.schema.notify import CloudWatchParameters
from agent.guided.conventions import NewCluster, render_destinations
from agent.guided.steps import StepError
from agent.notify.cloudwatch import alarm_prefix
from agent.provision.aws.account import Account, AccountError
from agent.provision.aws.change import Change, plan_item
from agent.provision.aws.items.alerts import Alarm, Subscription, Topic
from agent.provision.aws.items.base import Item
from agent.provision.aws.record import Record
from agent.terminal.output import print_error


def plan(account: Account, cluster: NewCluster) -> Iterator[Change]:
    """Plan the topic, its subscriptions and the alarm, if the cluster has recipients."""
    if not cluster.topic:
        return
    name = f"{alarm_prefix(cluster.name)}all nodes are silent"
    items: list[Topic | Subscription | Alarm] = [
        Topic(cluster.topic),
        *(Subscription(cluster.topic, address) for address in dict.fromkeys(cluster.notify)),
        Alarm(name, CloudWatchParameters.namespace, cluster.name, cluster.topic),
    ]
    for item in items:
        yield plan_item(item, exists=item.exists(account))


def warn_of_subscriptions(account: Account, items: Iterable[Item]) -> None:
    """Warn of each subscription among `items` that gets no email. An earlier set-up has made all items."""
    for item in dict.fromkeys(items):
        # A run without --notify does not require the permissions for SNS.
        with suppress(AccountError):
            if not isinstance(item, Subscription) or item.find_arn(account):
                continue
            if item.exists(account):
                resend = account.command(next(item.create(account)))
                state, hint = "is pending confirmation", f"open the link in the email, or resend it: {resend}"
            else:
                state, hint = "is gone", f"--notify {item.address} subscribes the address again"
            print_error(f"warning: the {item.describe()} {state}, so the address gets no alerts", hint)


def require_own_alarm(changes: Sequence[Change], own: Record, records: Sequence[Record]) -> None:
    """Raise StepError if another cluster has the alarm, because each would hide the other's silence."""
    alarms = {item for change in changes for item in change.existing if isinstance(item, Alarm)}
    for record in records:
        if record != own and alarms.intersection(record.items):
            raise StepError(
                f"the cluster {record.cluster} in {record.vpc} already publishes metrics under this name",
                "choose another name for the cluster, here and in `kage init`",
            )


def notes(cluster: NewCluster) -> Iterator[str]:
    """Yield what the operator must do before a notice can arrive."""
    if cluster.topic:
        yield (
            f"SNS sends nothing to {', '.join(cluster.notify)} until the link in its first email is opened. "
            "Unless `kage init` had --notify, add these lines with `kage config edit`:\n"
            + indent("\n".join(render_destinations(cluster)), "  ")
            + f"\nAlso add `{render_setting(RECIPIENTS, cluster.notify)}` "
            "to [cluster]."
        )
