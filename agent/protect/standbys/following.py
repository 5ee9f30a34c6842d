"""Offers and sets the key `follow`, and proposes the application's certificates for it.

Invariants:
- The key is set only with `--follow`, or after a confirmation of its own on a terminal.
- Only `--no-follow` turns it off.
"""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from agent.config.toml.editor import TomlEditor
from agent.core.text.phrases import message
from agent.guided.steps import Step
from agent.protect import tables
from agent.protect.cluster import Cluster
from agent.protect.options import ProtectOptions
from agent.readiness.comparison.compared_list import ComparedList, Origin
from agent.readiness.comparison.fingerprint import is_credential
from agent.readiness.comparison.scope import TREE, always_differs
from agent.readiness.comparison.usage import RENEWED_LINKS
from agent.readiness.follow.staging import list_paths
from agent.terminal.output import print_line, read_line
from agent.terminal.sentences import Sentence


def plan_steps(cluster: Cluster, name: str) -> list[Step]:
    """Return the step for `--follow` or `--no-follow`."""
    if cluster.options.follow is False and (cluster.hierarchy(name) or {}).get("follow"):
        summary = Sentence(message("step-no-follow", name=name))
        return [Step(summary, partial(_disable, cluster, name))]
    if not cluster.options.follow:
        return []
    table = cluster.hierarchy(name) or {}
    proposed = propose_entries(table)
    detail = Sentence(message("step-follow-adds", files=proposed or message("step-follow-certificates")))
    is_done = bool(table.get("follow")) and not proposed
    summary = Sentence(message("step-follow", name=name))
    return [Step(summary, partial(_enable, cluster, name), detail=detail, done=is_done)]


def ask_early(cluster: Cluster, name: str, differing: Sequence[str]) -> None:
    """Ask on a terminal, before the plan of new units, and let the answer stand for the option."""
    options = cluster.options
    follows = (cluster.hierarchy(name) or {}).get("follow")
    if not is_undecided(options) or options.dry_run or follows is False:
        return
    if follows and not differing:  # The operator has consented before, and there is nothing to add.
        return
    found = (
        f"The standbys have other settings than {cluster.me}: {list_paths(differing)}.\n" if differing else ""
    )
    question = (
        f"Give the standbys the settings of {cluster.me}, now and whenever a change works on the owner?"
    )
    if _confirm(found + question):
        cluster.options = replace(options, follow=True)
    elif follows is None:  # A refusal of this copy must not turn the key off.
        cluster.options = replace(options, follow=False)


def offer(cluster: Cluster, name: str) -> None:
    """Ask the operator whether settings should follow, unless the run is unattended or has decided it."""
    if not is_undecided(cluster.options):
        return
    table = cluster.hierarchy(name) or {}
    if "follow" in table:
        return
    proposed = propose_entries(table)
    included = f", including {', '.join(proposed)}," if proposed else ""
    if _confirm(f"Copy changed settings of {name}{included} to the standbys once they work here?"):
        _enable(cluster, name)
        print_line(f"Changed settings of {name} now follow to the standbys.")


def is_undecided(options: ProtectOptions) -> bool:
    """Return whether an operator on a terminal has yet to decide whether settings follow."""
    return options.follow is None and not (options.yes or options.json) and sys.stdin.isatty()


def _confirm(question: str) -> bool:
    sys.stderr.write(f"{question}\nDecline if configuration management writes them on every node. [y/N] ")
    sys.stderr.flush()
    return read_line().strip().lower() in {"y", "yes"}


def propose_entries(table: Mapping[str, Any]) -> list[str]:
    """Return the entries of a hierarchy's `uses` that hold certificates or keys, and that `compare` lacks."""
    compared = ComparedList(table.get("compare", ()), table.get("uses", ()))
    named = compared.paths(Origin.COMPARE)
    return [str(entry) for entry in compared.paths() if entry not in named and _holds_credentials(entry)]


def _holds_credentials(entry: Path) -> bool:
    if entry.is_relative_to(RENEWED_LINKS):
        return True
    files = entry.parent.glob("*") if entry.name == TREE else [entry]
    return any(file.is_file() and not always_differs(file) and is_credential(file) for file in files)


def _enable(cluster: Cluster, name: str) -> None:
    def edit(text: str) -> str:
        editor = TomlEditor(text)
        proposed = propose_entries(editor.values["hierarchy"][name])
        editor.set(("hierarchy", name, "follow"), value=True)
        return tables.with_entries(editor.text(), name, "compare", proposed)

    cluster.change(edit)


def _disable(cluster: Cluster, name: str) -> None:
    def edit(text: str) -> str:
        editor = TomlEditor(text)
        editor.set(("hierarchy", name, "follow"), value=False)
        return editor.text()

    cluster.change(edit)
