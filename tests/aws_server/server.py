"""The fake AWS server as a context manager, with boto3 clients for test setup."""

import json
from contextlib import closing
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, cast

import boto3
from botocore.config import Config

from agent.mock.aws.server.http import Listener
from tests.aws_server.api_behavior import SETUP_KEY
from tests.aws_server.app import AwsApp
from tests.aws_server.control import Control
from tests.aws_server.metadata import MetadataServer, Profile
from tests.aws_server.world import REGION, World, reference_world

if TYPE_CHECKING:
    from mypy_boto3_dynamodb import DynamoDBClient
    from mypy_boto3_ec2 import EC2Client
    from mypy_boto3_elbv2 import ElasticLoadBalancingv2Client
    from mypy_boto3_s3 import S3Client

WARM_UP = {"ec2": "describe_route_tables", "dynamodb": "list_tables", "s3": "list_buckets"}


class AwsServer:
    """A fake AWS endpoint, by default on a loopback port, with an optional metadata service (IMDS) for each
    node.

    moto's state is global to the process, so two servers in one process share their resources.
    """

    def __init__(self, host: str = "127.0.0.1", port: int = 0, *, warm: tuple[str, ...] = ("ec2",)) -> None:
        self._metadata: list[MetadataServer] = []
        self._world: tuple[World, bytes] | None = None  # The reference cluster and its pickled EC2 state.
        self._app = AwsApp({"/_test/imds": self._set_metadata})
        self._listener = Listener(host, port, self._app)
        self.url, self.port = self._listener.url, self._listener.port
        self.control = Control(self.url)
        # One shared session parses the EC2 model only once.
        self._session = boto3.Session(region_name=REGION)
        # Cached, because creating a client takes longer than a test.
        self._clients: dict[tuple[str, str], Any] = {}
        for service in warm:  # moto loads a service on its first call, which takes up to 1 s.
            client = self._client(service)
            getattr(client, WARM_UP[service])()
            client.close()
        self.clear_calls_and_faults()

    def ec2(self, key: str = SETUP_KEY) -> EC2Client:
        """Return a shared EC2 client for test setup. Close it after use; it reconnects for the next
        caller.
        """
        return cast("EC2Client", self._client("ec2", key))

    def dynamodb(self, key: str = SETUP_KEY) -> DynamoDBClient:
        """Return a shared DynamoDB client for test setup. Close it after use; it reconnects for the next
        caller.
        """
        return cast("DynamoDBClient", self._client("dynamodb", key))

    def s3(self, key: str = SETUP_KEY) -> S3Client:
        """Return a shared S3 client for test setup. Close it after use; it reconnects for the next caller."""
        return cast("S3Client", self._client("s3", key))

    def elbv2(self, key: str = SETUP_KEY) -> ElasticLoadBalancingv2Client:
        """Return a shared ELBv2 client for test setup. Close it after use; it reconnects for the next
        caller.
        """
        return cast("ElasticLoadBalancingv2Client", self._client("elbv2", key))

    def load_reference_cluster(self) -> World:
        """Replace the EC2 state with the reference cluster and return the cluster's description.

        The first call expects an empty EC2 and creates the cluster through the API. Later calls restore a
        snapshot.
        """
        if self._world is None:
            with closing(self.ec2()) as client:
                world = reference_world(client)
            self._world = world, self._app.dump_ec2(REGION)
            self.clear_calls_and_faults()
        world, ec2_state = self._world
        self._app.restore_ec2(REGION, ec2_state)
        return world

    def add_metadata(self, profile: Profile, host: str = "127.0.0.1", port: int = 0) -> MetadataServer:
        """Start a metadata service (IMDS) for one node. It is closed together with this server."""
        server = MetadataServer(profile, host, port)
        self._metadata.append(server)
        return server

    def clear_calls_and_faults(self) -> None:
        """Clear the journal and the fault rules, but keep the AWS resources."""
        self._app.faults.clear()

    def close(self) -> None:
        """Abort hanging calls and stop all server threads."""
        self._app.stopping.set()
        self._app.end_hanging()
        self._app.release_late()
        for listener in (*self._metadata, self._listener):
            listener.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _client(self, service: str, key: str = SETUP_KEY) -> Any:
        if (service, key) not in self._clients:
            self._clients[service, key] = self._session.client(  # type: ignore[call-overload]
                service,
                endpoint_url=self.url,
                aws_access_key_id=key,
                aws_secret_access_key="secret",
                config=Config(connect_timeout=5, read_timeout=30, retries={"total_max_attempts": 1}),
            )
        return self._clients[service, key]

    def _set_metadata(self, body: bytes) -> object:
        request = json.loads(body)
        chosen = [server for server in self._metadata if server.profile.instance_id == request["instance_id"]]
        if not chosen:
            raise LookupError(f"no IMDS serves {request['instance_id']}")
        for server in chosen:
            server.down = bool(request["down"])
        return {}
