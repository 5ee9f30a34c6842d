"""Measure how long the `route` kit takes to point 1, 2, 6 and 10 route tables at another node.

Each sample is a complete `restore` action, including the verifying read, against the AWS test server in a
separate process with an injected API latency. Each sample uses a new AWS session in the state that it has on
a standby: the EC2 client is loaded and has made one request.
"""

import asyncio
import itertools
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from ipaddress import ip_network
from pathlib import Path
from typing import Any, NoReturn

import boto3

from agent.aws import AwsSession
from recovery_kits.contract import Site, Tools
from recovery_kits.route import RouteKit, RouteParameters
from tests.aws_server import REGION, Control, latency
from tests.bench.figures import Figure

TABLES = (1, 2, 6, 10)
BUDGETS_S = {0.2: 0.8, 1.0: 2.5}  # Maps the API latency to the budget, both in seconds.
DESTINATION = ip_network("10.1.0.10/32")
BY_TAG = "tag:bench=found"
STOP_TIMEOUT_S = 30
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "AKIABENCH", "AWS_SECRET_ACCESS_KEY": "secret"}


@contextmanager
def running_server() -> Iterator[dict[str, Any]]:
    """Run the AWS test server with the reference cluster, and yield the JSON description that it prints."""
    command = [sys.executable, "-m", "tests.aws_server", "--seed"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            yield json.loads(server.stdout.readline())
        finally:
            server.terminate()
            server.wait(STOP_TIMEOUT_S)


def make_tables(url: str, vpc: str, interface: str, count: int) -> tuple[str, ...]:
    """Create `count` tagged route tables that route the virtual IP address to `interface`, and return their
    ids.
    """
    key, _, value = BY_TAG.removeprefix("tag:").partition("=")
    with closing(boto3.client("ec2", endpoint_url=url, region_name=REGION)) as client:
        tables = [client.create_route_table(VpcId=vpc)["RouteTable"]["RouteTableId"] for _ in range(count)]
        client.create_tags(Resources=tables, Tags=[{"Key": key, "Value": value}])
        for table in tables:
            client.create_route(
                RouteTableId=table, DestinationCidrBlock=str(DESTINATION), NetworkInterfaceId=interface
            )
    return tuple(tables)


async def no_command(*argv: str, env: object = None, log: object = None) -> NoReturn:
    """Fail if the `route` kit tries to run a command, which it must never do."""
    raise AssertionError(argv)


async def flip(interface: str, **table_selection: Any) -> float:
    """Return the duration in seconds of one `restore` by a new kit instance that has only run one quick
    check.
    """
    parameters = RouteParameters(destination=DESTINATION, interface=interface, **table_selection)
    with tempfile.TemporaryDirectory() as state_dir, closing(AwsSession(REGION)) as aws:
        site = Site(state_dir=Path(state_dir))
        kit = RouteKit(parameters, Tools(tag="route", node="bench", run=no_command, aws=aws, site=site))
        await kit.quick_check()
        started_at = time.perf_counter()
        await kit.restore()
        return time.perf_counter() - started_at


async def measure(server: dict[str, Any], flips: int) -> AsyncIterator[Figure]:
    """Yield one result for each API latency and number of route tables.

    The largest number of tables is measured a second time, with the tables selected by tag instead of by id.
    """
    world = server["world"]
    interfaces = [node["interfaces"][0]["id"] for node in world["nodes"]]
    tables = make_tables(server["url"], world["vpc_id"], interfaces[-1], max(TABLES))
    choices: dict[str, dict[str, Any]] = {f"{count}": {"route_tables": tables[:count]} for count in TABLES}
    choices[f"{len(tables)} found"] = {"route_tables_by": BY_TAG}
    for latency_s, budget_s in BUDGETS_S.items():
        Control(server["url"]).set_faults(latency(latency_s))
        for variant, choice in choices.items():
            targets = itertools.islice(itertools.cycle(interfaces), flips)
            seconds = tuple([await flip(interface, **choice) for interface in targets])
            label = f"API latency {latency_s * 1_000:.0f} ms: flip of route tables, {variant}"
            yield Figure(label, "s", seconds, budget_s)


def figures(flips: int) -> Iterator[Figure]:
    """Start the AWS test server, and time `flips` complete `restore` actions of the `route` kit in each
    variant.
    """
    with running_server() as server, asyncio.Runner() as runner:
        os.environ.update(CREDENTIALS, AWS_ENDPOINT_URL=server["url"])
        measuring = measure(server, flips)
        while (figure := runner.run(anext(measuring, None))) is not None:
            yield figure
