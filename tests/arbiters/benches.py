"""Harnesses with a common interface for each arbiter backend (DynamoDB, S3, in-memory), for tests that apply
to all.
"""

import asyncio
from contextlib import closing
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

from agent.arbiters.conditional import ConditionalArbiter
from agent.arbiters.dynamodb import DynamoDbStore, digest
from agent.arbiters.s3 import S3Store
from agent.arbiters.store import DocumentStore
from agent.aws import AwsSession
from agent.config.schema.arbiter import DynamoDbParameters, S3Parameters
from tests.arbiters.fake import Call, ScriptedArbiter, ScriptedStore, StoreFault
from tests.aws_server import REGION, AwsServer, Rule

if TYPE_CHECKING:
    from mypy_boto3_dynamodb import DynamoDBClient
    from mypy_boto3_s3 import S3Client

CLUSTER = "garoon"
TABLE, BUCKET = "kagemusha", "example-kagemusha"
ArbiterCache = dict[tuple[str, str], ConditionalArbiter]
LONG_TIMEOUT_S = 20.0  # A timeout that no call reaches, even on a slow host.
SHORT_TIMEOUT_S = 1.0  # The timeout for tests in which a request hangs.
SLOW_RESPONSE_S = 3.0  # A response delay that exceeds the short timeout.


class Bench(Protocol):
    """An arbiter backend under test, with fault injection and direct access to its stored documents."""

    async def arbiter(self, node: int = 0) -> ConditionalArbiter:
        """Return the arbiter client of node number `node`, ready for use and with long timeouts."""

    async def short_request_arbiter(self) -> ConditionalArbiter:
        """Return a separate arbiter client whose individual requests time out after `SHORT_TIMEOUT_S`."""

    async def short_call_arbiter(self) -> ConditionalArbiter:
        """Return a separate arbiter client whose calls, including all their requests, time out after
        `SHORT_TIMEOUT_S`.
        """

    def inject_fault(self, call: Call, trouble: StoreFault, left: int | None = 1) -> None:
        """Inject a fault into the next `left` reads or writes, or into all of them if `left` is None."""

    def clear_faults(self) -> None:
        """Remove all injected faults."""

    def calls(self) -> list[Call]:
        """Return the kind ("read" or "write") of every request that the backend has received, oldest
        first.
        """

    async def deliver_late_writes(self) -> None:
        """Release the delayed writes, and wait until the backend has applied or rejected every write in
        flight.
        """

    def stored(self, name: str) -> bytes | None:
        """Return the raw content of the stored document, or None if the document does not exist."""

    def put_directly(self, name: str, content: bytes | None) -> None:
        """Store a document directly, bypassing the arbiter client. If `content` is None, delete the
        document.
        """


class ScriptedBench:
    """The harness for the in-memory arbiter backend."""

    def __init__(self) -> None:
        self._store = ScriptedStore()
        self.short_request_arbiter = self.short_call_arbiter = self.arbiter
        self.inject_fault, self.clear_faults = self._store.inject_fault, self._store.clear_faults

    async def arbiter(self, node: int = 0) -> ConditionalArbiter:
        return ScriptedArbiter(self._store, timeout_s=SHORT_TIMEOUT_S)

    def calls(self) -> list[Call]:
        return self._store.calls

    async def deliver_late_writes(self) -> None:
        self._store.apply_late_writes()

    def stored(self, name: str) -> bytes | None:
        return self._store.documents.get(name)

    def put_directly(self, name: str, content: bytes | None) -> None:
        if content is None:
            del self._store.documents[name]
        else:
            self._store.documents[name] = content


class AwsBench:
    """The base class of the DynamoDB and S3 harnesses, which call the fake AWS server over HTTP."""

    read: str  # The operation names as they appear in the server's journal.
    write: str
    codes: ClassVar[dict[StoreFault, tuple[int, str]]]  # The HTTP status and error code for each fault.
    parameters: DynamoDbParameters | S3Parameters

    def __init__(self, server: AwsServer, opened: ArbiterCache) -> None:
        self._server, self._opened = server, opened
        self._client: Any = None  # The boto3 client of the service.
        self._completed_writes = 0  # The number of writes that the server has applied or rejected.
        self.create_backend()
        server._app.applied = self._count

    def create_backend(self) -> None:
        """Create the DynamoDB table or the S3 bucket."""
        raise NotImplementedError

    def store(self, aws: AwsSession) -> DocumentStore:
        """Return the document store through which an arbiter client accesses this backend."""
        raise NotImplementedError

    async def arbiter(self, node: int = 0) -> ConditionalArbiter:
        return await self._open(f"node {node}", LONG_TIMEOUT_S, LONG_TIMEOUT_S)

    async def short_request_arbiter(self) -> ConditionalArbiter:
        return await self._open("impatient", LONG_TIMEOUT_S, SHORT_TIMEOUT_S)

    async def short_call_arbiter(self) -> ConditionalArbiter:
        return await self._open("brief", SHORT_TIMEOUT_S, LONG_TIMEOUT_S)

    def inject_fault(self, call: Call, trouble: StoreFault, left: int | None = 1) -> None:
        operation = self.read if call == "read" else self.write
        rule = Rule(operation=operation, left=left)
        match trouble:
            case StoreFault.LOST_BEFORE:
                rule.fault = "drop-before"
            case StoreFault.LOST_AFTER:
                rule.fault = "drop-after"
            case StoreFault.HANG:
                rule.fault = "hang"
            case StoreFault.SLOW_ANSWER:
                rule.delay_after_s = SLOW_RESPONSE_S
            case StoreFault.LATE:
                rule.fault = "late"
            case _:
                rule.fault = "error"
                rule.status, rule.code = self.codes[trouble]
        self._server.control.set_faults(*self._server.control.faults(), rule)

    def clear_faults(self) -> None:
        self._server.control.set_faults()

    def calls(self) -> list[Call]:
        return [
            "read" if self._is_read(call.operation) else "write" for call in self._server.control.journal()
        ]

    async def deliver_late_writes(self) -> None:
        self._server.control.release_late()
        async with asyncio.timeout(20):
            while self._completed_writes < self._expected_writes():  # noqa: ASYNC110 (there is no event to wait for)
                await asyncio.sleep(0.05)

    def close(self) -> None:
        self._server._app.applied = lambda _operation: None
        self._server.control.release_late()
        self._client.close()

    async def _open(self, name: str, call_timeout_s: float, request_timeout_s: float) -> ConditionalArbiter:
        """Return the arbiter client called `name`. All tests share it, because creating a client takes longer
        than a test.
        """
        key = (self.read, name)
        if key not in self._opened:
            request_timeout_ms = round(request_timeout_s * 1_000)
            aws = AwsSession(
                REGION, connect_timeout_ms=request_timeout_ms, read_timeout_ms=request_timeout_ms
            )
            self._opened[key] = ConditionalArbiter(self.store(aws), timeout_s=call_timeout_s)
            await self._opened[key].warm_up()
        return self._opened[key]

    def _is_read(self, operation: str) -> bool:
        raise NotImplementedError

    def _expected_writes(self) -> int:
        """Return the number of writes that have reached moto or will reach it."""
        delivered_faults = ("none", "drop-after", "late")
        journal = self._server.control.journal()
        return sum(call.fault in delivered_faults and not self._is_read(call.operation) for call in journal)

    def _count(self, operation: str) -> None:
        self._completed_writes += not self._is_read(operation)


class DynamoDbBench(AwsBench):
    """The harness for an arbiter in a DynamoDB table."""

    read, write = "dynamodb:GetItem", "dynamodb:PutItem"
    parameters = DynamoDbParameters(table=TABLE)
    codes: ClassVar = {
        StoreFault.THROTTLED: (400, "ProvisionedThroughputExceededException"),
        StoreFault.BROKEN: (500, "InternalServerError"),
        StoreFault.CONTENDED: (400, "ReplicatedWriteConflictException"),
        StoreFault.DENIED: (400, "AccessDeniedException"),
        StoreFault.GONE: (400, "ResourceNotFoundException"),
    }

    def create_backend(self) -> None:
        self._client: DynamoDBClient = self._server.dynamodb()
        self._client.create_table(
            TableName=TABLE,
            KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
            AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
            BillingMode="PAY_PER_REQUEST",
        )
        self._server.clear_calls_and_faults()

    def store(self, aws: AwsSession) -> DocumentStore:
        return DynamoDbStore(self.parameters, CLUSTER, aws)

    def stored(self, name: str) -> bytes | None:
        item = self._client.get_item(TableName=TABLE, Key={"id": {"S": f"{CLUSTER}/{name}"}}).get("Item")
        return item["document"]["S"].encode() if item else None

    def put_directly(self, name: str, content: bytes | None) -> None:
        key = f"{CLUSTER}/{name}"
        if content is None:
            self._client.delete_item(TableName=TABLE, Key={"id": {"S": key}})
            return
        item = {"id": key, "version": digest(content), "document": content.decode()}
        self._client.put_item(TableName=TABLE, Item={name: {"S": value} for name, value in item.items()})

    def _is_read(self, operation: str) -> bool:
        return operation == self.read


class S3Bench(AwsBench):
    """The harness for an arbiter in an S3 bucket."""

    read, write = f"s3:GET /{BUCKET}/*", f"s3:PUT /{BUCKET}/*"
    parameters = S3Parameters(bucket=BUCKET, region=REGION)
    codes: ClassVar = {
        StoreFault.THROTTLED: (503, "SlowDown"),
        StoreFault.BROKEN: (500, "InternalError"),
        StoreFault.CONTENDED: (409, "ConditionalRequestConflict"),
        StoreFault.DENIED: (403, "AccessDenied"),
        StoreFault.GONE: (404, "NoSuchBucket"),
    }

    def create_backend(self) -> None:
        self._client: S3Client = self._server.s3()
        self._client.create_bucket(
            Bucket=BUCKET, CreateBucketConfiguration={"LocationConstraint": "ap-northeast-1"}
        )
        self._server.clear_calls_and_faults()

    def store(self, aws: AwsSession) -> DocumentStore:
        return S3Store(self.parameters, CLUSTER, aws)

    def stored(self, name: str) -> bytes | None:
        try:
            with closing(self._client.get_object(Bucket=BUCKET, Key=self._key(name))["Body"]) as body:
                return body.read()
        except self._client.exceptions.NoSuchKey:
            return None

    def put_directly(self, name: str, content: bytes | None) -> None:
        if content is None:
            self._client.delete_object(Bucket=BUCKET, Key=self._key(name))
        else:
            self._client.put_object(Bucket=BUCKET, Key=self._key(name), Body=content)

    def _is_read(self, operation: str) -> bool:
        return operation.startswith("s3:GET ")

    def _key(self, name: str) -> str:
        return f"kagemusha/{CLUSTER}/{name}.json"
