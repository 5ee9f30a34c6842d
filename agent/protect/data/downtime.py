"""Estimates the downtime of a service whose directories `kage protect` or `kage unprotect` copies."""

from collections.abc import Collection, Mapping
from pathlib import Path

from agent.core.text.phrases import message
from agent.guided.hosts.tree_copy import estimate_last_pass
from agent.guided.hosts.tree_scan import measure
from agent.guided.outage import RESTART_S
from agent.terminal.sentences import Sentence

ASSUMED_BYTES_PER_S = 50e6  # The default throughput of an EBS volume, shared with the mirror's first resync.
CHANGED_FILE_FACTOR = 12  # The last pass takes this many times as long if it must replace every small file.
MIN_TIMED_ENTRIES = 2_000  # A shorter scan is negligible, and its timing would mostly be noise.


def estimate_downtime(trees: Mapping[Path, Collection[Path]]) -> tuple[int, list[Sentence]]:
    """Return the size of some trees, and the plan's sentences about the downtime of their move.

    `trees` maps each root to the relative paths that are not copied.
    """
    usages = [measure(root, skip) for root, skip in trees.items()]
    size = sum(usage.size for usage in usages)
    count = sum(usage.inodes for usage in usages)
    pass_s = 0.0
    if count >= MIN_TIMED_ENTRIES:
        pass_s = sum(estimate_last_pass(root, skip) for root, skip in trees.items())
    usual_s = RESTART_S + round(pass_s)
    longest_s = RESTART_S + round(CHANGED_FILE_FACTOR * pass_s + size / ASSUMED_BYTES_PER_S)
    rate = f"{ASSUMED_BYTES_PER_S / 1e6:.0f}"
    texts = [
        message("step-downtime", usual=usual_s, longest=f"{longest_s:,}", rate=rate)
        if longest_s > usual_s
        else message("step-downtime-short", usual=usual_s)
    ]
    if usual_s > RESTART_S:
        texts.append(message("step-downtime-files", files=f"{count:,}", seconds=round(pass_s)))
    texts.append(message("step-downtime-varies"))
    return size, [Sentence(text, "downtime") for text in texts]
