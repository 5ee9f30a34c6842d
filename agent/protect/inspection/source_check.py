"""Compares the data that `kage protect` would move to the mirror with the standbys' own data.

Invariants:
- Without `--use-local-data`, a directory does not replace one that is known to hold far more data.
- The time of the last change decides nothing, because a fresh installation is newer than the real data.
"""

import time
from collections.abc import Mapping, Sequence

from agent.api.errors import ApiError
from agent.api.requests.hosts import DataSize, Measure
from agent.core.text.phrases import Phrase, Text, message
from agent.guided.steps import StepError
from agent.protect.cluster import Cluster
from agent.system.sizes import format_bytes
from agent.terminal.sentences import Sentence

# A standby has far more data if it exceeds the source by both a factor and a number of bytes. Two fresh
# installations differ by less: by a PID file, an empty dump, a log, or a few segments of a write-ahead log.
_MARGINS = ((1_000, 1 << 10), (10, 1 << 20), (2, 64 << 20))
_LATEST_TIME = 253_402_300_799  # The end of the year 9999. A file can have any time.


def require_plausible_source(
    cluster: Cluster, name: str, paths: Sequence[str], nodes: Sequence[str]
) -> list[str]:
    """Return notes on each node's data. Raise StepError if a standby seems to have the real data."""
    me = cluster.me
    request = Measure(hierarchy=name, directories=list(paths))
    sizes = {me: cluster.change_host(me, request).sizes}
    warnings = list[str]()
    for node in nodes:
        try:
            if node != me:
                sizes[node] = cluster.change_host(node, request).sizes
        except (ApiError, StepError) as error:
            warnings.append(
                Sentence(message("note-unmeasured", node=me, other=node, why=error.text), "source")
            )
    notes = list[str]()
    for path in paths:
        copies = {node: by_path[path] for node, by_path in sizes.items()}
        largest = max(copies, key=lambda node: copies[node].size_bytes)
        if _is_far_smaller(copies[me], copies[largest]) and not cluster.options.use_local_data:
            text = message("mistake-less-data", other=largest, place=path, node=me, copies=_list(copies))
            cli = (
                f"run this command on {largest}, with the service running there. If {me} has the current "
                "data, add --use-local-data"
            )
            hint = Sentence(message("hint-less-data", other=largest, node=me), cli=cli)
            raise StepError(Sentence(text), hint, field="node")
        notes += _describe_source(me, path, copies)
    return notes + warnings


def _describe_source(me: str, path: str, copies: Mapping[str, DataSize]) -> list[str]:
    """Return a sentence for the overview with the size of each copy, and a detail with their ages."""
    full = message("note-source", node=me, place=path, copies=_list(copies))
    others = [
        message("data-of-node", node=node, size=_describe_size(size))
        for node, size in copies.items()
        if node != me
    ]
    if not others:
        return [Sentence(full, "source")]
    brief = message("note-source-wins", node=me, place=path, size=_describe_size(copies[me]), others=others)
    return [Sentence(brief, "source"), Sentence(full, "detail")]


def _describe_size(size: DataSize) -> Text:
    amount = format_bytes(size.size_bytes)
    return amount if size.is_complete else message("data-size-at-least", size=amount)


def _is_far_smaller(source: DataSize, other: DataSize) -> bool:
    return source.is_complete and any(
        other.size_bytes >= max(factor * source.size_bytes, source.size_bytes + margin)
        for factor, margin in _MARGINS
    )


def _list(copies: Mapping[str, DataSize]) -> Text:
    lines: Text = ""
    for node, size in copies.items():
        lines = message("data-copy", earlier=lines, node=node, content=_describe(size))
    return lines


def _describe(size: DataSize) -> Phrase:
    amount = message(
        "data-one-file" if size.files == 1 else "data-files",
        size=format_bytes(size.size_bytes),
        n=f"{size.files:,}",
    )
    changed = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(min(size.modified_time, _LATEST_TIME)))
    if not size.is_complete:
        return message("data-at-least", amount=amount, time=changed)
    return message("data-changed", amount=amount, time=changed) if size.files else message("data-none")
