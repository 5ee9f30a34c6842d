"""Plans the resources for `--elastic-ip`, `--dns-name` and `--target-group`.

Invariant: deleting one of these resources changes nothing in AWS. After a rollback or `kage unprotect`, an
entry point that led to the node with the service still does.
"""

import asyncio
import shlex
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from typing import Any
from urllib.request import getproxies

from botocore import xform_name

from agent.aws import AwsError, AwsFault, AwsSession
from agent.aws.errors import NETWORK_HINT
from agent.doctor.collect import describe_cloud
from agent.doctor.contract import FactUnavailableError
from agent.guided.steps import Step, StepError
from agent.protect import tables
from agent.protect.clients import address
from agent.protect.cluster import Cluster
from agent.protect.data.migration import journal_path
from agent.provision.entry_points.lookup import find_entry_points, requested, required_apis
from agent.provision.entry_points.model import EntryPoint, Nodes
from agent.system.devices import AUTO
from agent.terminal import exits
from agent.terminal.sentences import Paragraph
from recovery_kits.aws.retry import with_retries
from recovery_kits.contract import ALWAYS, Service

_TIMEOUT_MS = 10_000


class OutsideClients:
    """The steps, tables and notes for the entry points that a hierarchy still needs."""

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        service_tags: Sequence[str],
        *,
        nodes: Sequence[str],
        active: str | None,
    ) -> None:
        """Verify the requested entry points with this node's credentials. Raise StepError if one is unfit."""
        self._cluster, self._name, self._service_tags = cluster, name, list(service_tags)
        self.steps, self.tables, self.notes = list[Step](), "", list[str]()
        if not requested(cluster.options):
            return
        try:
            self._verify(nodes, active)
        except StepError as error:
            if not journal_path(cluster, name).exists():
                raise
            # An interrupted move has stopped the service, whose start must not depend on AWS.
            self.steps.append(Step("entry points for clients outside the VPC", partial(_fail, error)))

    def _verify(self, nodes: Sequence[str], active: str | None) -> None:
        cluster, name = self._cluster, self._name
        if active is None:
            raise StepError(f"{name} is not in service", f"first run: kage start {name} --hierarchy")
        region = cluster.values.get("aws", {}).get("region")
        self._aws = AwsSession(region, connect_timeout_ms=_TIMEOUT_MS, read_timeout_ms=_TIMEOUT_MS)
        with asyncio.Runner() as self._runner, closing(self._aws):
            try:
                for entry in find_entry_points(self._call, self._find_nodes(nodes, active), cluster.options):
                    self._plan(entry)
            except FactUnavailableError as error:
                raise StepError(
                    f"cannot find the nodes in EC2: {error.reason}", "run `kage doctor`"
                ) from error
            except AwsError as error:
                hints = {AwsFault.AUTH: error.unless_scp(self._setup_hint()), AwsFault.NETWORK: NETWORK_HINT}
                raise StepError(str(error), hints.get(error.kind, "")) from error

    def _plan(self, entry: EntryPoint) -> None:
        cluster, name, kit = self._cluster, self._name, str(entry.identity["kit"])
        if any(entry.identity.items() <= table.items() for _, _, table in cluster.resources(kit, of=name)):
            self.steps.append(Step(entry.summary, lambda: None, done=True))
            return
        if (tag := f"{name}-{kit}") in cluster.tags():
            hint = "change that resource, or add a second one, with `kage config edit`"
            raise StepError(f"the resource {tag} exists, but is not the {entry.summary}", hint, exits.USAGE)
        if entry.obstacles:
            texts, hints = zip(*entry.obstacles, strict=True)
            raise StepError(
                "\n  ".join([f"cannot use the {entry.summary}", *texts]), "; ".join(dict.fromkeys(hints))
            )
        self._require_write_access(entry)
        keys = {"kit": kit, "depends_on": self._service_tags, **entry.identity, **entry.settings}
        keys |= {"device": AUTO} if kit == "elastic-ip" else {}
        table = tables.resource_table(name, tag, f"Points the {entry.summary} at the active node.", keys)
        add = partial(address.add_resources, cluster, name, table, [tag])
        self.steps.append(Step(entry.summary, add, detail=Paragraph(toml=table)))
        self.tables += table
        self.notes += entry.notes

    def _require_write_access(self, entry: EntryPoint) -> None:
        service, operation, parameters = entry.probe
        try:
            self._call(service, operation, authority=ALWAYS, **parameters)
        except AwsError as error:
            if error.kind not in {AwsFault.REFUSED, AwsFault.NOT_FOUND}:
                raise

    def _call(self, service: Service, operation: str, **parameters: Any) -> dict[str, Any]:
        return self._runner.run(
            with_retries(partial(self._aws.call, service, xform_name(operation), **parameters))
        )

    def _find_nodes(self, names: Sequence[str], active: str) -> Nodes:
        cluster = self._cluster
        addresses = [address.node_address(cluster, node) for node in names]
        cloud = self._runner.run(describe_cloud(self._aws, addresses))
        apis = required_apis(cluster.options, cluster.values.get("arbiter", {}).get("kind"))
        return Nodes(
            interfaces={str(node): cloud.interface(node) for node in addresses},
            serving=[str(address.node_address(cluster, active))],
            direct_apis=[] if "https" in getproxies() else apis,
        )

    def _setup_hint(self) -> str:
        words = [word for pair in requested(self._cluster.options).items() for word in pair]
        return f"on your workstation, repeat `kage aws setup` with {shlex.join(words)}"


def _fail(error: StepError) -> None:
    raise error
