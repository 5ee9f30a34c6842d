"""AWS as a machine of the VPC sees it: one process on the VPC with the test server, IMDS and the router.

The lab, which lives outside the VPC's network, controls it by a Unix socket. Run as
`python -m tests.machines.cloud SOCKET [bare]`; the world it made is the socket's `/_test/world`. A bare one
has made nothing: whoever furnishes it posts the world there.
"""

from __future__ import annotations

import http.client
import json
import signal
import socket
import sys
import threading
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
from werkzeug.serving import WSGIRequestHandler, make_server

from tests.aws_server import REGION, AwsServer, Control, World
from tests.aws_server.app import AwsApp
from tests.aws_server.metadata import MetadataServer
from tests.aws_server.world import with_instance
from tests.machines.machine import Machine, Process, wait_until
from tests.machines.network import METADATA_ADDRESS
from tests.machines.router import FIRST_TABLE, Router, running, targets

ADDRESS, PORT = "10.0.0.2", 4566
FIRST_METADATA_PORT = 8001
ARBITERS_TABLE = "kagemusha"  # as examples/garoon has it
ANSWER_LIMIT_S = 60.0
MOST_TABLES = 20
URL = f"http://{ADDRESS}:{PORT}"


def metadata_url(index: int) -> str:
    """Where the node of that index (0 is the first) finds its IMDS."""
    return f"http://{METADATA_ADDRESS}:{FIRST_METADATA_PORT + index}"


class Cloud(Control):
    """The controls of a running cloud, from the host's side."""

    def __init__(self, path: Path) -> None:
        super().__init__(URL)
        self.path = path

    def start(self, vpc: Machine, *options: str) -> Process:
        """Begin to serve on this machine, which has ADDRESS; returns once it answers."""
        argv = (sys.executable, "-m", "tests.machines.cloud", str(self.path), *options)
        server = vpc.spawn(*argv, log="aws.log")
        wait_until(lambda: self.ready or not server.running, 60, "the AWS test server answers")
        return server

    @property
    def ready(self) -> bool:
        """Whether it answers yet."""
        try:
            self._ask("faults")
        except (FileNotFoundError, ConnectionRefusedError):
            return False
        return True

    def world(self) -> World:
        """The reference cluster's ids."""
        return msgspec.convert(self._ask("world"), World)

    def adopt(self, world: World) -> None:
        """Tell a bare one what it was furnished with: each node finds its IMDS from now on."""
        self._ask("world", json.loads(world.to_json()))

    def launch(self, node: str, addresses: Sequence[str]) -> World:
        """A new instance for that node, whose IMDS is the node's from now on; the world with it."""
        return msgspec.convert(self._ask("launch", [node, addresses]), World)

    def renew(self) -> None:
        """Put everything back as it was furnished; no call of before is applied any more."""
        self._ask("renew", {})

    def begin_routing(self) -> None:
        """Let the router follow the route tables, now that the subnets are there."""
        self._ask("router", {})

    @staticmethod
    def lead(vpc: Machine, destination: str) -> None:
        """Have the VPC's own programs follow the clients' route tables, whatever address they bind to."""
        tables = range(FIRST_TABLE, FIRST_TABLE + MOST_TABLES)
        rules = (f"rule add to {destination} priority {each} lookup {each}\n" for each in tables)
        vpc.run("ip", "-batch", "-", stdin="".join(rules))

    def routes(self) -> dict[str, dict[str, str]]:
        """Route table id -> destination -> ENI id; "" for a route that points nowhere."""
        found: dict[str, dict[str, str]] = self._ask("routes")
        return found

    def running(self) -> set[str]:
        """The ids of the instances that run."""
        return set(self._ask("running"))

    def arbiter_records(self) -> list[dict[str, Any]]:
        """Return the records in the arbiter's table."""
        return [json.loads(document).get("record", {}) for document in self._ask("arbiter")]

    def _ask(self, name: str, body: Sequence[Any] | dict[str, Any] | None = None) -> Any:
        connection = http.client.HTTPConnection("localhost", timeout=ANSWER_LIMIT_S)
        connection.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.sock.settimeout(ANSWER_LIMIT_S)
            connection.sock.connect(str(self.path))
            method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
            connection.request(method, f"/_test/{name}", data)
            answer = connection.getresponse()
            text = answer.read()
        finally:
            connection.close()
        if answer.status != 200:
            raise ValueError(f"{name}: {text.decode(errors='replace')}")
        return json.loads(text)


class _Quiet(WSGIRequestHandler):
    def log(self, type: str, message: str, *args: Any) -> None:  # noqa: A002 (werkzeug's name for it)
        """Say nothing: the journal has it."""


def _make_arbiters_table(server: AwsServer) -> None:
    client = server.dynamodb()
    client.create_table(
        TableName=ARBITERS_TABLE,
        AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
        KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
        BillingMode="PAY_PER_REQUEST",
    )
    client.close()


def _arbiter_documents(server: AwsServer) -> list[str]:
    with closing(server.dynamodb()) as client:
        return [item["document"]["S"] for item in client.scan(TableName=ARBITERS_TABLE)["Items"]]


def _follow(app: AwsApp, router: Router) -> None:
    """From now on, and not before: the subnets that routes point into must be there."""
    app.applied = router.applied
    router.program()


def _renew(furniture: _Furniture, router: Router) -> None:
    furniture.renew()
    router.program()


class _Furniture:
    """The world, once there is one, with an IMDS for each of its nodes."""

    def __init__(self, server: AwsServer) -> None:
        self._server = server
        self._metadata: dict[str, MetadataServer] = {}
        self.world: World

    def adopt(self, world: World) -> None:
        """From now on it is this one."""
        self.world = world
        for index, node in enumerate(world.nodes):
            profile = replace(world.profile(node.name), left=())  # a released agent can't bear one that left
            port = FIRST_METADATA_PORT + index
            self._metadata[node.name] = self._server.add_metadata(profile, METADATA_ADDRESS, port)

    def launch(self, body: bytes) -> object:
        """What `/_test/launch` answers; the body has a node and its new instance's addresses."""
        node, addresses = json.loads(body)
        with closing(self._server.ec2()) as client:
            self.world = with_instance(client, self.world, node, addresses)
        self._metadata[node].profile = self.world.profile(node)
        return json.loads(self.world.to_json())

    def answer(self, body: bytes) -> object:
        """What `/_test/world` answers; a body is the world to adopt."""
        if body:
            self.adopt(msgspec.json.decode(body, type=World))
        return json.loads(self.world.to_json())

    def make(self) -> None:
        """The reference cluster, with its arbiter's table."""
        self.adopt(self._server.lay_world())
        _make_arbiters_table(self._server)

    def renew(self) -> None:
        """The same as at first, by the same ids."""
        self._server.control.reset()
        self._server.lay_world()
        _make_arbiters_table(self._server)
        for node in self.world.nodes:
            self._server.control.metadata_down(node.instance_id, down=False)
        self._server.forget_calls()


def main() -> None:
    """Serve until told to end."""
    path, *bare = sys.argv[1:]
    stop = {signal.SIGTERM, signal.SIGINT}
    signal.pthread_sigmask(signal.SIG_BLOCK, stop)  # before any thread: only sigwait sees them
    with AwsServer(ADDRESS, PORT, warm=("ec2", "dynamodb")) as server:
        furniture = _Furniture(server)
        if not bare:
            furniture.make()
        router = Router(REGION)
        app = server._app
        app.faults.forget()  # the journal begins with the agents' calls
        app._controls["/_test/world"] = furniture.answer
        app._controls["/_test/launch"] = furniture.launch
        app._controls["/_test/renew"] = lambda _body: _renew(furniture, router)
        app._controls["/_test/router"] = lambda _body: _follow(app, router)
        app._controls["/_test/routes"] = lambda _body: targets(furniture.world)
        app._controls["/_test/running"] = lambda _body: running(REGION)
        app._controls["/_test/arbiter"] = lambda _body: _arbiter_documents(server)
        local = make_server(f"unix://{path}", 0, app, threaded=True, request_handler=_Quiet)
        threading.Thread(target=local.serve_forever, daemon=True).start()
        signal.sigwait(stop)
        router.close()


if __name__ == "__main__":
    main()
