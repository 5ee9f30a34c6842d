"""Fake AWS for the lab: one process in the simulated VPC that runs the AWS test server, IMDS and the router.

Tests run outside the VPC's network namespace, so they control the process through a Unix socket. Run it as
`python -m tests.machines.cloud SOCKET [bare|new]`. `/_test/world` on the socket returns the `World`, which
lists the AWS resources created for the cluster. With `bare`, the process creates no resources; the caller
provisions them and posts its own `World` to that path. With `new`, the account has the instances but is not
prepared for a cluster, the nodes get their role's credentials from IMDS, and IAM is enforced.
"""

import gc
import json
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
from moto.ec2.models import ec2_backends

from agent.mock.aws.cloud import request_control
from agent.mock.aws.server.http import Listener
from agent.mock.aws.server.resources import create_arbiter_table
from agent.mock.aws.server.router import FIRST_TABLE, Router
from tests.aws_server import REGION, AwsServer, Control, World, iam, new_account
from tests.aws_server.api_behavior import SETUP_KEY
from tests.aws_server.app import AwsApp
from tests.aws_server.metadata import MetadataServer, Profile
from tests.aws_server.world import with_instance
from tests.machines.machine import Machine, Process, wait_until
from tests.machines.network import METADATA_ADDRESS

ADDRESS, PORT = "10.0.0.2", 4566
FIRST_METADATA_PORT = 8001
ARBITER_TABLE = "kagemusha"  # The name that examples/garoon uses.
MAX_ROUTE_TABLES = 20
URL = f"http://{ADDRESS}:{PORT}"


def metadata_url(index: int) -> str:
    """Return the IMDS endpoint of the node with the given zero-based index."""
    return f"http://{METADATA_ADDRESS}:{FIRST_METADATA_PORT + index}"


class Cloud(Control):
    """Host-side client that starts and controls the lab's fake AWS process."""

    def __init__(self, path: Path) -> None:
        super().__init__(URL)
        self.path = path

    def start(self, vpc: Machine, *options: str) -> Process:
        """Start the fake AWS process on `vpc`, which must have ADDRESS, and wait until it responds or
        exits.
        """
        argv = (sys.executable, "-m", "tests.machines.cloud", str(self.path), *options)
        server = vpc.spawn(*argv, log="aws.log")
        wait_until(lambda: self.ready or not server.running, 300, "the AWS test server responds")
        return server

    @property
    def ready(self) -> bool:
        """Return whether the fake AWS process responds on its control socket."""
        try:
            self._request("faults")
        except FileNotFoundError, ConnectionRefusedError:
            return False
        return True

    def world(self) -> World:
        """Return the ids of the AWS resources that belong to the reference cluster."""
        return msgspec.convert(self._request("world"), World)

    def adopt(self, world: World) -> None:
        """Register externally provisioned resources with a `bare` server, which starts an IMDS for each
        node.
        """
        self._request("world", json.loads(world.to_json()))

    def launch(self, node: str, addresses: Sequence[str]) -> World:
        """Launch a replacement EC2 instance for `node`, point the node's IMDS at it, and return the new
        `World`.
        """
        return msgspec.convert(self._request("launch", [node, addresses]), World)

    def change_metadata(self, node: str, **fields: object) -> None:
        """Replace fields of the `Profile` that the node's IMDS serves."""
        self._request("metadata", [node, msgspec.to_builtins(fields)])

    def reset_resources(self) -> None:
        """Reset all AWS resources to their initial state. No earlier API call takes effect afterwards."""
        self._request("renew", {})

    def start_routing(self) -> None:
        """Make the VPC router start applying the AWS route tables. The subnets must already exist."""
        self._request("router", {})

    @staticmethod
    def route_local_traffic(vpc: Machine, destination: str) -> None:
        """Route traffic from the VPC's own processes to `destination` by the AWS route tables.

        The rules match on the destination, so they apply whatever source address a process binds to.
        """
        tables = range(FIRST_TABLE, FIRST_TABLE + MAX_ROUTE_TABLES)
        rules = (f"rule add to {destination} priority {table} lookup {table}\n" for table in tables)
        vpc.run("ip", "-batch", "-", stdin="".join(rules))

    def routes(self) -> dict[str, dict[str, str]]:
        """Return the routes as table id -> destination -> ENI id. A route without an ENI maps to ""."""
        found: dict[str, dict[str, str]] = self._request("routes")
        return found

    def running(self) -> set[str]:
        """Return the ids of the running EC2 instances."""
        return set(self._request("running"))

    def arbiter_records(self) -> list[dict[str, Any]]:
        """Return the records in the arbiter's table."""
        return [json.loads(document).get("record", {}) for document in self._request("arbiter")]

    def administrator(self) -> dict[str, str]:
        """Return the environment variables with the credentials of a `new` account's administrator."""
        return dict(self._request("administrator"))

    def call(self, service: str, operation: str, **parameters: Any) -> Any:
        """Call an AWS operation with every permission, as another tool that manages the account would."""
        return self._request("call", [service, operation, parameters])

    def denied_calls(self) -> list[str]:
        """Return the calls that IAM has denied."""
        return list(self._request("denied"))

    def _request(self, name: str, body: Sequence[Any] | dict[str, Any] | None = None) -> Any:
        return request_control(self.path, f"/_test/{name}", body)


def route_targets(world: World) -> dict[str, dict[str, str]]:
    """Return the application subnets' routes in moto as table id -> destination -> ENI id, or "" without an
    ENI.
    """
    found: dict[str, dict[str, str]] = {}
    for account in list(ec2_backends.values()):
        tables = account[world.region].route_tables
        for name in world.route_tables:
            found[name] = {
                route.destination_cidr_block: route.network_interface_id or ""
                for route in tables[name].routes
                if route.destination_cidr_block and not route.local
            }
    return found


def running_instances(region: str) -> list[str]:
    """Return the ids of the running EC2 instances in moto."""
    backends = [account[region] for account in list(ec2_backends.values())]
    return [
        instance.id
        for backend in backends
        for reservation in list(backend.reservations.values())
        for instance in list(reservation.instances)
        if instance.state == "running"
    ]


def _create_arbiter_table(server: AwsServer) -> None:
    with closing(server.dynamodb()) as client:
        create_arbiter_table(client, ARBITER_TABLE)


def _arbiter_documents(server: AwsServer) -> list[str]:
    with closing(server.dynamodb()) as client:
        return [item["document"]["S"] for item in client.scan(TableName=ARBITER_TABLE)["Items"]]


def _start_routing(app: AwsApp, router: Router) -> None:
    """Make the router apply the route tables now and after every EC2 call that may change them.

    This cannot happen at startup, because the subnets that the routes point into must exist first.
    """
    app.applied = router.on_call_applied
    router.schedule_update()


def _reset(resources: _AwsResources, router: Router) -> None:
    resources.reset()
    router.schedule_update()


class _AwsResources:
    """The cluster's fake AWS resources (its `World`), together with one IMDS server per node."""

    def __init__(self, server: AwsServer) -> None:
        self._server = server
        self._metadata: dict[str, MetadataServer] = {}
        self.world: World
        self._credentials = (SETUP_KEY, "secret")  # Those of `_client`.
        self._clients: dict[str, Any] = {}

    def handle_call(self, body: bytes) -> object:
        """Handle `/_test/call`. The JSON body holds a service, an operation and its parameters."""
        service, operation, parameters = json.loads(body)
        return json.loads(json.dumps(getattr(self._client(service), operation)(**parameters), default=str))

    def _client(self, service: str) -> Any:
        if service not in self._clients:
            key, secret = self._credentials
            self._clients[service] = self._server._session.client(
                service, endpoint_url=URL, aws_access_key_id=key, aws_secret_access_key=secret
            )
        return self._clients[service]

    def adopt(self, world: World) -> None:
        """Use `world` as the current set of resources, and start an IMDS server for each of its nodes."""
        self.world = world
        for index, node in enumerate(world.nodes):
            # Released agents cannot handle metadata that still lists a detached network interface.
            profile = replace(world.profile(node.name), left=())
            port = FIRST_METADATA_PORT + index
            self._metadata[node.name] = self._server.add_metadata(profile, METADATA_ADDRESS, port)

    def handle_launch(self, body: bytes) -> object:
        """Handle `/_test/launch`. The JSON body holds a node name and the addresses of its new instance."""
        node, addresses = json.loads(body)
        former = self._metadata[node].profile
        self.world = with_instance(self._client("ec2"), self.world, node, addresses)
        profile = self.world.profile(node)
        if former.role == new_account.ROLE:
            new_account.configure_instance(self._client("ec2"), self.world.node(node))
            profile = replace(profile, role=former.role, credentials=former.credentials)
        self._metadata[node].profile = profile
        return json.loads(self.world.to_json())

    def handle_metadata(self, body: bytes) -> object:
        """Handle `/_test/metadata`. The JSON body holds a node name and new fields of its profile."""
        node, fields = json.loads(body)
        server = self._metadata[node]
        server.profile = msgspec.convert(msgspec.to_builtins(server.profile) | fields, Profile)
        return {}

    def handle_world(self, body: bytes) -> object:
        """Handle `/_test/world`: adopt the `World` in the body, if there is one, and return the current
        `World`.
        """
        if body:
            self.adopt(msgspec.json.decode(body, type=World))
        return json.loads(self.world.to_json())

    def create(self) -> None:
        """Create the AWS resources of the reference cluster, including the arbiter's DynamoDB table."""
        self.adopt(self._server.load_reference_cluster())
        _create_arbiter_table(self._server)

    def create_new(self) -> dict[str, str]:
        """Create an unprepared account, enforce IAM, and return the credentials of its administrator."""
        self.adopt(self._server.load_reference_cluster())
        new_account.unprepare(self._server, self.world)
        for node, server in self._metadata.items():
            credentials = new_account.role_credentials(self._server, node)
            server.profile = replace(server.profile, role=new_account.ROLE, credentials=credentials)
        administrator = new_account.create_administrator(self._server)
        self._credentials = new_account.create_superuser(self._server)
        iam.enforce(on=True)
        return administrator

    def reset(self) -> None:
        """Recreate the initial AWS resources with the same ids, restore IMDS, and clear the journal and
        faults.
        """
        self._server.control.reset()
        self._server.load_reference_cluster()
        _create_arbiter_table(self._server)
        for node in self.world.nodes:
            self._server.control.metadata_down(node.instance_id, down=False)
        self._server.clear_calls_and_faults()


def main() -> None:
    """Run the fake AWS services until SIGTERM or SIGINT arrives."""
    path, *mode = sys.argv[1:]
    stop = {signal.SIGTERM, signal.SIGINT}
    # Block the signals before any thread starts, so that only sigwait receives them.
    signal.pthread_sigmask(signal.SIG_BLOCK, stop)
    with suppress(PermissionError):
        os.nice(-10)  # AWS does not slow down with the nodes, which wait only a second for their arbiter.
    with AwsServer(ADDRESS, PORT, warm=("ec2", "dynamodb")) as server:
        gc.freeze()  # A collection of moto's long-lived objects would delay every response.
        resources = _AwsResources(server)
        administrator = resources.create_new() if mode == ["new"] else {}
        if not mode:
            resources.create()
        router = Router(REGION)
        app = server._app
        app.faults.clear()  # Drop the setup calls, so that the journal contains only the agents' calls.
        app._controls["/_test/world"] = resources.handle_world
        app._controls["/_test/call"] = resources.handle_call
        app._controls["/_test/launch"] = resources.handle_launch
        app._controls["/_test/metadata"] = resources.handle_metadata
        app._controls["/_test/renew"] = lambda _body: _reset(resources, router)
        app._controls["/_test/router"] = lambda _body: _start_routing(app, router)
        app._controls["/_test/routes"] = lambda _body: route_targets(resources.world)
        app._controls["/_test/running"] = lambda _body: running_instances(REGION)
        app._controls["/_test/arbiter"] = lambda _body: _arbiter_documents(server)
        app._controls["/_test/administrator"] = lambda _body: administrator
        app._controls["/_test/denied"] = lambda _body: iam.denied
        with Listener(f"unix://{path}", 0, app):
            signal.sigwait(stop)
        router.close()


if __name__ == "__main__":
    main()
