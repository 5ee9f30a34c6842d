"""Creates notification destinations from the configuration."""

from agent.aws import AwsSession
from agent.config.model import Config
from agent.config.schema.notify import (
    CloudWatchParameters,
    NotifySetup,
    ScriptParameters,
    SesParameters,
    SmtpParameters,
    SnsParameters,
    WebhookParameters,
)
from agent.notify.aws import SesDestination, SnsDestination
from agent.notify.cloudwatch import CloudWatch
from agent.notify.contract import Destination
from agent.notify.mail import SmtpDestination
from agent.notify.pacing import TopicPacer
from agent.notify.script import ScriptDestination
from agent.notify.webhook.destination import WebhookDestination


class RegionalSessions:
    """The AWS sessions for notifications, one per region.

    They are separate from the sessions of kits and fencing, so that a notification never delays those.
    """

    def __init__(self, config: Config) -> None:
        self._aws = config.aws
        self._sessions: dict[str | None, AwsSession] = {}

    def for_region(self, region: str | None) -> AwsSession:
        """Return the session for `region`, creating it on first use.

        None selects the region in the `[aws]` table or, if that is unset, this instance's region.
        """
        region = region or self._aws.region
        if region not in self._sessions:
            self._sessions[region] = AwsSession(
                region,
                connect_timeout_ms=self._aws.connect_timeout_ms,
                read_timeout_ms=self._aws.read_timeout_ms,
            )
        return self._sessions[region]

    def close(self) -> None:
        """Close all sessions, releasing their threads and connections."""
        for session in self._sessions.values():
            session.close()


def open_destination(
    setup: NotifySetup,
    cluster: str,
    node: str,
    sessions: RegionalSessions,
    *,
    secrets: tuple[str, ...] = (),
    pacer: TopicPacer | None = None,
) -> Destination | CloudWatch:
    """Create the notification destination, or the CloudWatch writer, that `setup` configures."""
    match setup.parameters:
        case SnsParameters() as sns:
            return SnsDestination(sns, sessions.for_region(sns.region), pacer)
        case SesParameters() as ses:
            return SesDestination(ses, sessions.for_region(ses.region))
        case SmtpParameters() as smtp:
            return SmtpDestination(smtp)
        case WebhookParameters() as webhook:
            return WebhookDestination(webhook)
        case ScriptParameters() as script:
            return ScriptDestination(script, secrets)
        case CloudWatchParameters() as cloudwatch:
            return CloudWatch(cloudwatch, cluster, node, sessions.for_region(cloudwatch.region))
