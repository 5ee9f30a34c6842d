"""Notification destinations for Amazon SNS and Amazon SES."""

from contextlib import nullcontext, suppress
from typing import Any

from agent.aws import AwsSession
from agent.aws.errors import AwsError
from agent.config.schema.notify import SesParameters, SnsParameters
from agent.notify.contract import NotSentError
from agent.notify.message import NoticeMessage
from agent.notify.pacing import TopicPacer


class SnsDestination:
    """A notification destination that publishes to an SNS topic. A FIFO topic also preserves the order for
    subscribers.
    """

    def __init__(self, parameters: SnsParameters, aws: AwsSession, pacer: TopicPacer | None = None) -> None:
        self._arn, self._aws = parameters.topic, aws
        self._pacer = None if self._arn.endswith(".fifo") else pacer  # A FIFO topic cannot send email.

    async def warm_up(self) -> None:
        """Preload the SNS client, ignoring errors."""
        with suppress(AwsError):
            await self._aws.load("sns")

    async def send(self, message: NoticeMessage) -> None:
        """Publish a message to the SNS topic. Raise NotSentError unless SNS accepts it."""
        attributes = {
            "cluster": message.cluster,
            "node": message.node,
            "severity": message.severity,
            "kind": message.kind,
            "hierarchy": message.hierarchy,
            "incident_id": message.incident_id,
            "incident_state": message.incident_state,
        }
        fifo_parameters: dict[str, Any] = (
            {"MessageGroupId": f"{message.cluster}.{message.node}"[:128]}
            if self._arn.endswith(".fifo")
            else {}
        )
        if fifo_parameters:
            fifo_parameters["MessageDeduplicationId"] = message.deduplication_id[:128]
        try:
            await self._aws.load("sns")  # Loading the client would move the message out of its slot.
            async with self._pacer.slot(self._arn) if self._pacer else nullcontext():
                await self._aws.call(
                    "sns",
                    "publish",
                    TopicArn=self._arn,
                    Subject=message.subject,
                    Message=message.body,
                    MessageAttributes={  # Subscriptions can use these in filter policies.
                        name: {"DataType": "String", "StringValue": value}
                        for name, value in attributes.items()
                        if value
                    },
                    **fifo_parameters,
                )
        except AwsError as error:
            raise NotSentError(f"{self._arn}: {error}") from error


class SesDestination:
    """A notification destination that sends email through Amazon SES."""

    def __init__(self, parameters: SesParameters, aws: AwsSession) -> None:
        self._parameters, self._aws = parameters, aws

    async def warm_up(self) -> None:
        """Preload the SES client, ignoring errors."""
        with suppress(AwsError):
            await self._aws.load("ses")

    async def send(self, message: NoticeMessage) -> None:
        """Send a message as an email. Raise NotSentError unless SES accepts it."""
        try:
            await self._aws.call(
                "ses",
                "send_email",
                Source=self._parameters.sender,
                Destination={"ToAddresses": list(self._parameters.to)},
                Message={
                    "Subject": {"Data": message.mail_subject, "Charset": "UTF-8"},
                    "Body": {"Text": {"Data": message.body, "Charset": "UTF-8"}},
                },
            )
        except AwsError as error:
            raise NotSentError(f"SES: {error}") from error
