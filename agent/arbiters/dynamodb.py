"""Arbiter storage in a DynamoDB table, with one item per document.

    {"id": "garoon/app", "version": …, "document": …}

The version is a digest of the document, so different documents have different versions, and a manual edit of
an item is detected. All nodes must use the table in the same region, because each replica of a global table
evaluates write conditions independently.

Source: the DynamoDB developer guide, "Condition expressions" and "Read consistency".
"""

import hashlib
from typing import Any

from agent.arbiters.contract import Version
from agent.arbiters.documents import UnreadableRecordError
from agent.arbiters.store import VersionMismatchError
from agent.aws import AwsError, AwsFault, AwsSession
from agent.aws.errors import UNAUTHORIZED_CODES
from agent.config.schema.arbiter import DynamoDbParameters
from recovery_kits.contract import Permission


class DynamoDbStore:
    """A `DocumentStore` that keeps one cluster's arbiter records in a DynamoDB table."""

    def __init__(self, parameters: DynamoDbParameters, cluster: str, aws: AwsSession) -> None:
        self._table, self._cluster, self._aws = parameters.table, cluster, aws

    @staticmethod
    def permissions(parameters: DynamoDbParameters, cluster: str) -> tuple[Permission, ...]:
        """Return the IAM permissions to read and write this cluster's items, but not those of other
        clusters.
        """
        table = f"table/{parameters.table}"
        return (
            Permission(
                why="Vote",
                actions=("dynamodb:GetItem", "dynamodb:PutItem"),
                resources=(
                    f"arn:{{partition}}:dynamodb:{parameters.region or '{region}'}:{{account}}:{table}",
                ),
                conditions={"ForAllValues:StringLike": {"dynamodb:LeadingKeys": f"{cluster}/*"}},
            ),
        )

    async def get(self, name: str) -> tuple[bytes, Version] | None:
        """Return a document and its version with a strongly consistent read, or None if it does not exist.

        Raise `UnreadableRecordError` if the item's version is not the digest of its document.
        """
        key = {"id": {"S": self._id(name)}}
        response = await self._call("get_item", Key=key, ConsistentRead=True)
        item = response.get("Item")
        if item is None:
            return None
        content = item.get("document", {}).get("S", "").encode()
        if item.get("version", {}).get("S") != digest(content):
            raise UnreadableRecordError(
                "the item's version attribute does not match the digest of its document"
            )
        return content, digest(content)

    async def put(self, name: str, content: bytes, expected: Version | None) -> Version:
        """Write an item if its version is `expected` (or if it is absent, for None), and return the new
        version.

        Raise `VersionMismatchError` if the condition fails.
        """
        item = {"id": self._id(name), "version": digest(content), "document": content.decode()}
        condition: dict[str, Any] = {"ConditionExpression": "attribute_not_exists(id)"}
        if expected is not None:
            condition = {
                "ConditionExpression": "#version = :expected",
                "ExpressionAttributeNames": {"#version": "version"},
                "ExpressionAttributeValues": {":expected": {"S": expected}},
            }
        try:
            await self._call("put_item", Item={key: {"S": value} for key, value in item.items()}, **condition)
        except AwsError as error:
            if error.code == "ConditionalCheckFailedException":
                raise VersionMismatchError from error
            raise
        return digest(content)

    def location(self, name: str) -> str:
        """Return the item ID and table name of a document, for use in messages."""
        return f'the item "{self._id(name)}" of the DynamoDB table {self._table}'

    def remedy(self, error: AwsError) -> str:
        """Return the action that the operator should take when DynamoDB rejects a request with `error`."""
        if error.code in UNAUTHORIZED_CODES:
            return error.unless_scp(f"{error.step} on the table {self._table}")
        if error.kind is AwsFault.NOT_FOUND:
            return (
                f"create the table {self._table} in this region, with the partition key id (a string), "
                "for example with `kage aws setup`"
            )
        if error.code == "ValidationException":
            return f"the table {self._table} must have the partition key id (a string) and no sort key"
        return error.step or (
            "check DynamoDB's error message. If the request appears to be valid, report this as a bug"
        )

    async def load(self) -> None:
        """Load the DynamoDB client ahead of the first request. Raise `AwsError` on failure."""
        await self._aws.load("dynamodb")

    def close(self) -> None:
        """Release the threads and connections of the AWS session."""
        self._aws.close()

    def _id(self, name: str) -> str:
        return f"{self._cluster}/{name}"

    async def _call(self, operation: str, **parameters: Any) -> dict[str, Any]:
        return await self._aws.call("dynamodb", operation, TableName=self._table, **parameters)


def digest(content: bytes) -> Version:
    """Return the version of a document, which is a truncated SHA-256 digest of its content."""
    return Version(hashlib.sha256(content).hexdigest()[:32])
