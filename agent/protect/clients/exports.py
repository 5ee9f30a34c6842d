"""Plans the `nfs` resource for `--export`.

Invariants:
- Only replicated directories are exported, and only to the named networks.
- The server starts before the virtual IP address and stops after it, so that clients wait during a move.
- The server starts after the units, so that a slow start does not use up the time for reclaiming locks.
- A host's own NFS server is never stopped. Its clients could lose cached writes unless they unmount first.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.api.requests.hosts import Inspect
from agent.config.errors import BadParameter
from agent.core.text.phrases import message
from agent.guided import host
from agent.guided.hosts.mirror_setup import mount_point
from agent.guided.steps import Step, StepError
from agent.protect import tables
from agent.protect.clients import address
from agent.protect.cluster import Cluster
from agent.protect.inspection.application import Application
from agent.terminal import exits
from agent.terminal.sentences import Paragraph, Sentence
from recovery_kits.linux import selinux
from recovery_kits.nfs.call import PORT
from recovery_kits.nfs.parameters import NfsExport, NfsParameters
from recovery_kits.nfs.validation import DISABLE_COMMAND, HOST_UNITS

HOST_EXPORTS, SERVER_UNIT = Path("/etc/exports"), HOST_UNITS[0]
_EDIT_HINT = "change the exports with `kage config edit`"


class Exports:
    """The exports that the operator has requested for an application's hierarchy."""

    def __init__(self, cluster: Cluster, application: Application, service_tags: Sequence[str] = ()) -> None:
        """Compare the request with the configuration. Raise StepError if it cannot be fulfilled."""
        self._cluster, self._name = cluster, application.name
        self._requested = [(path.resolve(), client) for path, client in cluster.options.export]
        self._state = mount_point(self._name) / "nfs-state"
        self._present, self._missing = list[str](), list[str]()
        self.tags, self.tables = list[str](), ""  # The resource, and its table unless it is configured.
        if self._requested:
            self._compare(application, service_tags)

    def _compare(self, application: Application, service_tags: Sequence[str]) -> None:
        cluster, name = self._cluster, self._name
        self.tags = [f"{name}-nfs"]
        for home, tag, table in cluster.resources("nfs"):
            if home != name:
                text = f"{tag} in the hierarchy {home} already runs an NFS server, and a node has only one"
                hint = Sentence(
                    message("hint-join", name=home), cli=f"add --name {home}, so that they move together"
                )
                raise StepError(text, hint, exits.USAGE, field="name")
            self.tags, self._present = [tag], table.get("exports", [])
        self._ip = address.plan_address(cluster, name, may_join=False).ip
        if self._ip is None:
            cli = "--export needs a virtual IP address, because NFS clients never change servers"
            text = Sentence(message("mistake-export-needs-vip"), cli=cli)
            hint = Sentence(message("hint-enter-vip"), cli="add --vip ADDRESS")
            raise StepError(text, hint, exits.USAGE, field="vip")
        self._mounts = self._find_mounts(application)
        present = self._parse(self._present)
        lines = dict.fromkeys(f"{path} {client}" for path, client in self._requested)
        self._missing = [line for line in lines if self._parse([line])[0] not in present]
        self._parse([*self._present, *self._missing])
        if not self._present:
            if cluster.resources("ip", of=name):  # Other units may depend on an address.
                service_tags = self._find_address_dependencies()
            keys = {"kit": "nfs", "depends_on": list(dict.fromkeys([*self._mounts, *service_tags]))}
            keys |= {"exports": self._missing, "state": str(self._state)}
            comment = "Exports replicated directories from the active node. /etc/exports is not read."
            self.tables = tables.resource_table(name, self.tags[0], comment, keys)

    def _find_address_dependencies(self) -> list[str]:
        """Return the dependencies of the addresses, except those that lead to an address themselves."""
        resources = self._cluster.values["hierarchy"][self._name]["resource"]
        needs = {tag: table.get("depends_on", []) for tag, table in resources.items()}
        addresses = [tag for _, tag, _ in self._cluster.resources("ip", of=self._name)]
        above = set(addresses)
        while more := {tag for tag in needs.keys() - above if above.intersection(needs[tag])}:
            above |= more
        return [tag for ip in addresses for tag in needs[ip] if tag not in above]

    def _find_mounts(self, application: Application) -> list[str]:
        """Return the tags of the filesystems that the server needs."""
        cluster, volume = self._cluster, f"{self._name}-filesystem"
        mounts = {item.tag: item.path for item in application.directories}
        for _, tag, table in cluster.resources("filesystem", of=self._name):
            mounts[tag] = table.get("mount_point", "")
        if volume not in mounts and not application.directories:
            raise StepError(
                Sentence(
                    message("mistake-export-needs-mirror"),
                    cli=f"--export needs the filesystem {volume} on a mirror",
                ),
                Sentence(
                    message("hint-data-and-disks"),
                    cli=f"add --data DIRECTORY and --mirror DISK, or {_EDIT_HINT}",
                ),
                exits.USAGE,
                field="export",
            )
        needed = [volume]
        for path, _ in self._requested:
            covering = [tag for tag, point in mounts.items() if point and path.is_relative_to(point)]
            if not covering:
                raise StepError(
                    Sentence(message("mistake-not-replicated", place=str(path))),
                    Sentence(message("hint-add-data", place=str(path)), cli=f"add --data {path}"),
                    exits.USAGE,
                    field="export",
                )
            if self._state.is_relative_to(path):
                text = f"{path} will contain the NFS server's own records"
                raise StepError(text, "export a directory below it", exits.USAGE, field="export")
            needed += covering
        return list(dict.fromkeys(needed))

    def _parse(self, lines: Sequence[str]) -> list[NfsExport]:
        try:
            return NfsParameters(exports=tuple(lines), state=self._state).each_export()
        except BadParameter as error:
            cli = "correct --export" + f", or {_EDIT_HINT}" * bool(self._present)
            hint = Sentence(message("hint-correct"), cli=cli)
            raise StepError(f"cannot export: {error.message}", hint, exits.USAGE, field="export") from error

    def verify(self, nodes: Sequence[str], *, is_moving: bool = False) -> None:
        """Raise StepError unless the new exports can start. The kit checks its own prerequisites.

        With `is_moving`, the hierarchy may be anywhere, because the plan brings it to this node.
        """
        cluster, name = self._cluster, self._name
        if not self._missing:
            return
        if not is_moving and ((view := cluster.view(name)) is None or view.owner != cluster.me):
            hint = f"run this command on the active node, or first run: kage start {name} --node {cluster.me}"
            cli = f"--export needs {name} in service on {cluster.me}"
            text: str = Sentence(message("mistake-export-needs-owner", name=name, node=cluster.me), cli=cli)
            raise StepError(text, Sentence(message("hint-choose-owner"), cli=hint), field="node")
        for path, _ in self._requested:
            if not path.is_dir():
                raise StepError(
                    Sentence(message("mistake-no-directory", place=str(path), node=cluster.me)),
                    Sentence(message("hint-correct"), cli="correct --export"),
                    exits.USAGE,
                    field="export",
                )
        if lines := list(read_host_exports()):
            text = f"{cluster.me} has exports of its own, but the cluster needs its only NFS server"
            raise StepError(
                "\n  ".join([text, *lines]),
                "name each directory that clients still need in --export, with its options. Unmount them on "
                f"the clients, comment out these lines, and run `{DISABLE_COMMAND}` on every node. Then "
                f"repeat this command, and mount the directories from {self._ip}",
            )
        request = Inspect(hierarchy=name, units=list(HOST_UNITS))
        states = {node: cluster.change_host(node, request).units for node in nodes}
        if busy := [
            node
            for node, units in states.items()
            if units[SERVER_UNIT].enabled or any(state.running for state in units.values())
        ]:
            raise StepError(
                f"the distribution's NFS services are running or enabled on {' and '.join(busy)}",
                f"check there that `exportfs` lists nothing that clients need, and run `{DISABLE_COMMAND}`",
            )

    def steps(self, nodes: Sequence[str]) -> list[Step]:
        """Return the step that adds the exports, which must precede that of a new address."""
        if not self._requested:
            return []
        paths = ", ".join(dict.fromkeys(str(path) for path, _ in self._requested))
        done = not self._missing and self._below_address(self._cluster.text) == self._cluster.text
        detail = Paragraph(toml=self.tables) or Paragraph(*self._missing)
        return [
            Step(
                Sentence(message("step-export", paths=paths)),
                lambda: self._add(nodes),
                done=done,
                detail=detail,
            )
        ]

    def describe_confinement(self) -> list[str]:
        """Return the plan's note for a new NFS server, whose daemons the agent starts itself."""
        is_noted = self.tables and selinux.is_enforcing()
        return [Sentence(message("runs-unconfined", tags=self.tags))] if is_noted else []

    def notes(self) -> list[str]:
        """Return the instructions for the clients of the new exports."""
        if not self._missing:
            return []
        server = f"[{self._ip}]" if self._ip and self._ip.version == 6 else self._ip
        return [
            f"clients mount the export with `mount -t nfs4 {server}:{path} DIRECTORY`. Every node's firewall "
            f"and security groups must admit them on TCP port {PORT}."
            for path in dict.fromkeys(export.path for export in self._parse(self._missing))
        ]

    def _add(self, nodes: Sequence[str]) -> None:
        cluster, name = self._cluster, self._name
        self.verify(nodes)  # A resumed move has skipped this.
        if self.tables:
            address.add_resources(cluster, name, self.tables, self.tags)
        elif self._missing:
            self._extend()
        cluster.change(self._below_address)

    def _extend(self) -> None:
        """Test the options of further exports, and configure them. The kit then adds them to the server."""

        def edit(text: str) -> str:
            for key, entries in (("depends_on", self._mounts), ("exports", self._missing)):
                text = tables.with_entries(text, self._name, key, entries, resource=self.tags[0])
            return text

        for export in self._parse(self._missing):
            trial = f"0.0.0.0/32:{export.path}"  # No client has this address, so a leftover admits none.
            host.run("exportfs", "-i", "-o", export.options, trial)
            host.run("exportfs", "-u", trial)
        self._cluster.change(edit)

    def _below_address(self, text: str) -> str:
        for _, tag, _ in self._cluster.resources("ip", of=self._name):
            text = tables.with_entries(text, self._name, "depends_on", self.tags, resource=tag)
        return text


def read_host_exports(skip: Path | None = None) -> Iterator[str]:
    """Yield the entries that `exportfs -r` would put in place of the cluster's, with their locations."""
    files = (HOST_EXPORTS, *sorted(HOST_EXPORTS.with_suffix(".d").glob("*.exports")))
    for file in (file for file in files if file != skip and file.is_file()):
        for number, line in enumerate(file.read_text(errors="replace").splitlines(), 1):
            if entry := line.partition("#")[0].strip():
                yield f"{file}:{number}: {entry}"
