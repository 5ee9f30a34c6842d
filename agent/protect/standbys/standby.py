"""Describes where a standby keeps its originals."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from agent.api.errors import ApiError
from agent.api.requests.hosts import HostReport, Inspect
from agent.core.text.phrases import message
from agent.protect.cluster import Cluster
from agent.system.files.leftovers import enclosing_directory
from agent.terminal.sentences import Sentence


def describe_moves(paths: Sequence[str], report: HostReport) -> list[str]:
    """Return the lines of the plan that say where a standby puts its own directories."""
    return [
        Sentence(message("step-sets-aside", own=path, place=report.places[path]), "detail") for path in paths
    ]


def describe_exposed_originals(cluster: Cluster, name: str, nodes: Sequence[str]) -> list[str]:
    """Return a note for each original that has stayed beside the data on one of `nodes`."""
    notes = list[str]()
    for node in nodes:
        with suppress(ApiError):  # The service is protected nevertheless, and the plan has had the warning.
            originals = cluster.client.host(node, Inspect(hierarchy=name)).record.originals.values()
            notes += [
                f"{node} keeps its original in {original}, where a web server may publish it. Move it, or "
                "run `kage doctor` there."
                for original in originals
                if original and not enclosing_directory(Path(original))
            ]
    return notes
