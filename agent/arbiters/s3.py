"""Arbiter storage in an S3 bucket, with one object per document, such as kagemusha/garoon/app.json.

The version of a document is its ETag.

Source: the S3 user guide, "How to prevent object overwrites with conditional writes" (If-None-Match,
If-Match, and the responses 412, 409 and 404) and "Amazon S3 data consistency model".
"""

from collections.abc import Iterable

from agent.arbiters.contract import Version
from agent.arbiters.store import VersionMismatchError
from agent.aws import AwsError, AwsSession
from agent.aws.errors import UNAUTHORIZED_CODES
from agent.config.schema.arbiter import S3Parameters
from recovery_kits.contract import Permission


class S3Store:
    """A `DocumentStore` that keeps one cluster's arbiter records in an S3 bucket."""

    def __init__(self, parameters: S3Parameters, cluster: str, aws: AwsSession) -> None:
        self._bucket, self._prefix = parameters.bucket, parameters.prefix
        self._cluster, self._aws = cluster, aws

    @staticmethod
    def permissions(parameters: S3Parameters, cluster: str, names: Iterable[str]) -> tuple[Permission, ...]:
        """Return the IAM permissions to read and write the named documents.

        They include s3:ListBucket, without which S3 reports a missing object as access denied.
        """
        bucket = f"arn:{{partition}}:s3:::{parameters.bucket}"
        return (
            Permission(
                why="Vote",
                actions=("s3:GetObject", "s3:PutObject"),
                resources=tuple(f"{bucket}/{_key(parameters.prefix, cluster, name)}" for name in names),
            ),
            Permission(why="MissVotes", actions=("s3:ListBucket",), resources=(bucket,)),
        )

    async def get(self, name: str) -> tuple[bytes, Version] | None:
        """Return an object's content and ETag, or None if it does not exist. S3 reads are strongly
        consistent.
        """
        try:
            response = await self._aws.call("s3", "get_object", Bucket=self._bucket, Key=self._key(name))
        except AwsError as error:
            if error.code == "NoSuchKey":
                return None
            raise
        return response["Body"], Version(response["ETag"])

    async def put(self, name: str, content: bytes, expected: Version | None) -> Version:
        """Write an object if its ETag is `expected` (or if it is absent, for None), and return the new ETag.

        Raise `VersionMismatchError` if the condition fails.
        """
        condition = {"IfNoneMatch": "*"} if expected is None else {"IfMatch": expected}
        try:
            response = await self._aws.call(
                "s3",
                "put_object",
                Bucket=self._bucket,
                Key=self._key(name),
                Body=content,
                ContentType="application/json",
                **condition,
            )
        except AwsError as error:
            # NoSuchKey means that If-Match found no object.
            if error.code in ("PreconditionFailed", "NoSuchKey"):
                raise VersionMismatchError from error
            raise
        return Version(response["ETag"])

    def location(self, name: str) -> str:
        """Return the s3:// URL of a document, for use in messages."""
        return f"s3://{self._bucket}/{self._key(name)}"

    def remedy(self, error: AwsError) -> str:
        """Return the action that the operator should take when S3 rejects a request with `error`."""
        if error.code in UNAUTHORIZED_CODES:
            needed = f"{error.step} on {self._bucket}/{self._prefix}*"
            if error.operation == "GetObject":
                needed += (
                    f", and s3:ListBucket on {self._bucket}, without which S3 reports a missing "
                    "object as access denied"
                )
            return error.unless_scp(needed)
        if error.code == "NoSuchBucket":
            return f"create the bucket {self._bucket}, or correct the bucket name in the configuration"
        return error.step or f"check that the bucket {self._bucket} is in the configured region"

    async def load(self) -> None:
        """Load the S3 client ahead of the first request. Raise `AwsError` on failure."""
        await self._aws.load("s3")

    def close(self) -> None:
        """Release the threads and connections of the AWS session."""
        self._aws.close()

    def _key(self, name: str) -> str:
        return _key(self._prefix, self._cluster, name)


def _key(prefix: str, cluster: str, name: str) -> str:
    return f"{prefix}{cluster}/{name}.json"
