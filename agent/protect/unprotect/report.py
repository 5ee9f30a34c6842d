"""The result of `kage unprotect` and `kage cluster destroy`, which is also their last line of JSON."""

import shlex
from pathlib import Path

import msgspec

from agent.api.requests.hosts import HostReport
from agent.core.text.phrases import message
from agent.system.files.leftovers import enclosing_directory
from agent.terminal.sentences import Sentence


class Report(msgspec.Struct, kw_only=True):
    """The messages for the operator, to which the steps add while they run."""

    text: str = ""
    notes: list[str] = []
    problems: list[str] = []  # Each needs the operator's action, and makes the command fail.

    def add_leftovers(self, node: str, host: HostReport) -> None:
        """Add a note for each kind of file that remains on a node."""
        if originals := list(filter(None, host.record.originals.values())):
            self.notes.append(Sentence(message("note-original-kept", node=node, paths=originals)))
        if exposed := [path for path in originals if not enclosing_directory(Path(path))]:
            self.notes.append(
                f"move {', '.join(exposed)} on {node}, where a web server may publish the files."
            )
        if host.occupied:
            self.notes.append(
                f"files were written to {', '.join(host.occupied)} while {node} was a standby. They are not "
                "part of the service's data; copy those that you need."
            )
        if host.record.files:
            self.notes.append(Sentence(message("note-mirror-files", node=node, files=host.record.files)))
        if host.guards:
            self.notes.append(Sentence(message("note-guards", node=node, files=shlex.join(host.guards))))
