"""One account in moto, with its API, its metadata service and the requests that control it."""

import json
import os
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, closing
from dataclasses import asdict
from functools import cache
from typing import Any
from unittest.mock import patch

import boto3
from botocore.config import Config
from moto.ec2.models import ec2_backends
from moto.ec2.models.instances import Instance as MotoInstance
from moto.ec2.models.instances import InstanceState

from agent.mock.aws.account import ROLE, Account, Instance
from agent.mock.aws.cloud import Route, State
from agent.mock.aws.server import iam, patches, resources
from agent.mock.aws.server.api import Api
from agent.mock.aws.server.http import Control, Environ, Listener, StartResponse, reply
from agent.mock.aws.server.metadata import MetadataService, Profile

_STATE_CODES: Mapping[State, int] = {"pending": 0, "running": 16, "stopping": 64, "stopped": 80}


class ServedAccount:
    """The resources of `account`, with IAM enforced. moto's state is global, so only one can be open."""

    def __init__(self, account: Account, host: str, port: int) -> None:
        """Create the resources, and serve the API at `host` and `port` until `close`."""
        self._account = account
        self._instances = {instance.name: instance for instance in account.instances}
        self._stack = ExitStack()
        patches.install()
        self._stack.enter_context(patch.dict(os.environ, MOTO_ACCOUNT_ID=account.id))
        self._stack.enter_context(patch.multiple(MotoInstance, stop=_begin_stop, start=_begin_start))
        self.api = Api()
        self.url = self._stack.enter_context(Listener(host, port, self.api)).url
        credentials = self._create_resources()
        self._metadata = {
            str(interface.address.ip): service
            for instance in account.instances
            for service in [MetadataService(self._profile(instance, credentials))]
            for interface in instance.interfaces
        }
        iam.enforce(on=True)
        self._stack.callback(iam.enforce, on=False)

    def close(self) -> None:
        """Stop serving the API."""
        self._stack.close()

    def serve_metadata(self, environ: Environ, start: StartResponse) -> Iterable[bytes]:
        """Answer an IMDS request for the instance that has the request's source address."""
        service = self._metadata.get(environ["REMOTE_ADDR"])
        return service(environ, start) if service else reply(start, 403, b"")

    def controls(self) -> dict[str, Control]:
        """Return the handlers of the requests of `Cloud`, by path."""
        return {
            "/routes": lambda _body: [asdict(route) for route in self._routes()],
            "/denied": lambda _body: list(iam.denied),
            "/states": lambda _body: {name: self._find(name).state for name in self._instances},
            "/power": lambda body: self._set_power(*json.loads(body)),
        }

    def _create_resources(self) -> dict[str, str]:
        """Create everything, and return the credentials of the nodes' role."""
        account = self._account
        session: Any = boto3.Session("setup", "secret")
        config = Config(retries={"total_max_attempts": 1}, proxies={})
        with ExitStack() as stack:

            @cache
            def clients(service: str, region: str) -> Any:
                client = session.client(service, region, endpoint_url=self.url, config=config)
                return stack.enter_context(closing(client))

            resources.create_network(clients("ec2", account.region), account)
            for arbiter in account.arbiters:
                resources.create_arbiter(clients, arbiter, account.region)
            return resources.create_roles(clients, account)

    def _profile(self, instance: Instance, credentials: Mapping[str, str]) -> Profile:
        first = instance.interfaces[0]
        return Profile(
            instance_id=instance.id,
            availability_zone=self._find(instance.name).placement.zone,
            region=self._account.region,
            interfaces={interface.mac: interface.id for interface in instance.interfaces},
            role=ROLE,
            account=self._account.id,
            announced={"local-ipv4": str(first.address.ip), "mac": first.mac},
            credentials=credentials,
        )

    @property
    def _ec2(self) -> Any:
        return ec2_backends[self._account.id][self._account.region]

    def _find(self, node: str) -> Any:
        return self._ec2.get_instance(self._instances[node].id)

    def _routes(self) -> list[Route]:
        names = {instance.id: instance.name for instance in self._account.instances}
        found = []
        with self.api.lock:
            for table in self._account.route_tables:
                existing = {_destination(route): route for route in self._ec2.route_tables[table.id].routes}
                for destination in table.routes:
                    route = existing.get(destination)
                    node = names.get(route.instance_id) if route else None
                    found.append(Route(table.id, destination, node, bool(route and route.state == "active")))
        return found

    def _set_power(self, node: str, is_on: bool) -> None:
        with self.api.lock:
            _change_state(self._find(node), "running" if is_on else "stopped")


def _destination(route: Any) -> str:
    return str(route.id).partition("~")[2]  # moto's ID of a route is "table~destination".


def _begin_stop(instance: Any) -> InstanceState:
    return _change_state(instance, "stopped" if instance.state == "stopped" else "stopping")


def _begin_start(instance: Any) -> InstanceState:
    return _change_state(instance, "pending" if instance.state == "stopped" else instance.state)


def _change_state(instance: Any, state: State) -> InstanceState:
    """Set the state of an instance in moto, and return its previous state."""
    previous: InstanceState = instance._state
    instance._state = InstanceState(state, _STATE_CODES[state])
    return previous
