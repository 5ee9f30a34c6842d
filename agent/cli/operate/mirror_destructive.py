"""What of `kage mirror` can lose data: `create`, `wipe`, `force`.

Keeps: nothing is lost without a person's word that names whose data it is, typed or given as an option.
"""

from __future__ import annotations

import shlex
import sys
import time
import tomllib
from argparse import Namespace
from collections.abc import Iterator

from agent.api.analysis.replicas import as_of, copies
from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, MoveReport
from agent.api.reports.mirrors import JobDetails, MirrorReport
from agent.cli import exits
from agent.cli.common.polling import in_service_on
from agent.cli.operate.mirror import told
from agent.cli.operate.mirror_new_disks import NEW_VOLUMES, erase_unrecognised, unrecognised_disks
from agent.cli.operate.service import follow
from agent.cli.ui.terminal import ProgressLine, complain, is_typed, print_json, say
from agent.core.enums import Holds

POLL_S = 0.3
_UNTOLD = JobDetails(verb="create", state="running")  # as far as is known of a node that is too busy to tell


def create(options: Namespace) -> int:
    """Make the first copy, and bring the hierarchy in service on it; asked again it goes on where it was."""
    client, lose = AgentClient(options.socket), listed_nodes(options.lose_writes_of)
    mirror = client.mirror(options.tag)
    if options.mkfs and (other := other_filesystem(client.config().text, mirror, options.mkfs)):
        above, kind = other
        complain(
            f'{above} has type = "{kind}", and can\'t mount {options.mkfs}; nothing was changed',
            f"use --mkfs {kind}, or change the type in the configuration first",
        )
        return exits.REFUSED
    job = _creation(mirror, options.node)
    anew = options.overwrite or (options.node in mirror.nodes and copies(mirror).of(options.node).useless)
    if job is None or job.state == "failed" or (job.state == "done" and anew):
        if code := prepare_disks(client, options, mirror, keep_own=options.overwrite):
            return code
        body = {"node": options.node, "mkfs": options.mkfs, "overwrite": options.overwrite}
        body |= {"lose_writes_of": lose} if lose else {}  # an older agent doesn't know it
        answer = client.ask_mirror(options.tag, "create", body)
        if not answer.accepted:
            return told(options, answer)
        _tell(options, answer.text)
    began = time.monotonic()
    job = _await_creation(client, options, began)
    if job is not None and job.state == "failed":
        return told(options, AnswerReport(accepted=False, text=job.text))
    if job is not None and job.state == "running":
        return _not_in_time(options)
    options.timeout = max(0, options.timeout - round((time.monotonic() - began) * 1_000))
    return use_first_copy(client, options, lose)


def prepare_disks(client: AgentClient, options: Namespace, mirror: MirrorReport, *, keep_own: bool) -> int:
    """Offer to erase unrecognised disks, unless the first copy will be refused. Return 0 to continue.

    With `keep_own`, the disk of the node that gets the first copy is not offered.
    """
    named, node = listed_nodes(options.erase_unrecognised), options.node
    for name in named:
        if code := _unknown(mirror, name):
            return code
    if node not in mirror.nodes or copies(mirror).why_not(
        "create", node, lose=listed_nodes(options.lose_writes_of)
    ):
        return exits.OK
    disks = unrecognised_disks(mirror)
    if keep_own:
        disks.pop(node, None)
    return erase_unrecognised(client, options, disks, None if options.erase_unrecognised is None else named)


def other_filesystem(text: str, mirror: MirrorReport, made: str) -> tuple[str, str] | None:
    """Tag and type of the filesystem that the configuration puts on the mirror, if `made` isn't that type."""
    resources = tomllib.loads(text).get("hierarchy", {}).get(mirror.hierarchy, {}).get("resource", {})
    kinds = {
        tag: each.get("type", "auto")
        for tag, each in resources.items()
        if each["kit"] == "filesystem" and mirror.tag in each.get("depends_on", ())
    }
    if {made, "auto"} & set(kinds.values()):
        return None
    return next(((tag, kind) for tag, kind in kinds.items() if kind in {"xfs", "ext4"}), None)


def use_first_copy(client: AgentClient, options: Namespace, lose: list[str]) -> int:
    """Have the new copy used; where others counted and are lost it takes their place.

    The kit may have made it long ago, and others have got writes that it lacks.
    """
    node, mirror = options.node, client.mirror(options.tag)
    if node in mirror.in_sync:
        options.name = options.tag
        return follow(client, options, client.bring_in_service(mirror.hierarchy, node), in_service_on(node))
    for each in _together(client, mirror):
        known = copies(each)
        if any(copy.good or copy.node not in lose for copy in known.counting):
            why = f"{each.tag}: {known.why_not('create', node, lose=lose)}"
            return told(options, AnswerReport(accepted=False, text=why))
    if mirror.in_sync:
        body = {"node": node, "lose_writes_of": list(dict.fromkeys([*mirror.in_sync, *lose]))}
        return _bring_in(client, options, "force", body)
    body = {"node": node} | ({"lose_writes_of": lose} if lose else {})  # an older agent doesn't know it
    return _bring_in(client, options, "begin", body)


def _together(client: AgentClient, mirror: MirrorReport) -> list[MirrorReport]:
    """All of its hierarchy: a node's copies of them count together, or not."""
    return [each for each in client.mirrors() if each.hierarchy == mirror.hierarchy]


def wipe(options: Namespace) -> int:
    """Make a node's disk blank, so that it can be filled again."""
    client, node = AgentClient(options.socket), options.node
    mirror = client.mirror(options.tag)
    if code := _unknown(mirror, node):  # told before anybody is asked to type
        return code
    known = copies(mirror)
    if why := known.why_not("wipe", node):
        return told(options, AnswerReport(accepted=False, text=why))
    warning = f"everything in the copy of {options.tag} on {node} will be deleted"
    details = mirror.nodes[node].details
    if disk := unrecognised_disks(mirror).get(node):
        warning = f"{disk} on {node} has unrecognised content, and will be erased\n  {NEW_VOLUMES}"
    elif known.of(node).holds is Holds.FOREIGN and details is not None and details.disk.why:
        warning += f"\n  {details.disk.why}"
    if known.of(node).good:
        others = " or ".join(known.filesystem_on)
        warning += f"\n  this copy is in sync: first check that the filesystem on {others} has your files"
    if known.of(node).holds is Holds.UNKNOWN and not any(copy.good for copy in known.each):
        warning += "\n  what it holds is unknown: it may be the last complete copy"
    given = None if options.lose_copy_of is None else [options.lose_copy_of]
    if code := _refused(warning, word=node, whose=[node], given=given, option="--lose-copy-of"):
        return code
    return told(options, client.ask_mirror(options.tag, "wipe", {"node": node}))


def force(options: Namespace) -> int:
    """Use a copy that lacks writes."""
    client, node = AgentClient(options.socket), options.node
    mirror = client.mirror(options.tag)
    if code := _unknown(mirror, node):
        return code
    known = copies(mirror)
    if not mirror.in_sync and known.of(node).holds is not Holds.WHOLE:
        complain("no copy is in sync yet", f"first: kage mirror create {mirror.tag} {node}")
        return exits.REFUSED
    if (copy := known.of(node)).good or (copy.counts and not copy.present):
        complain(f"the copy of {node} is complete", f"kage in-service {mirror.hierarchy} --node {node}")
        return exits.REFUSED
    if why := known.why_not("force", node, lose=list(mirror.nodes)):  # the word is asked for below
        return told(options, AnswerReport(accepted=False, text=why))
    given = None if options.lose_writes_of is None else listed_nodes(options.lose_writes_of)
    others = [copies(each) for each in _together(client, mirror) if each.tag != mirror.tag]
    back = (f"  {each.tag} also goes back to its state {as_of(each.of(node))}" for each in others)
    warning = "\n".join([*_what_is_lost(mirror, node), *back])
    at_stake = {*mirror.in_sync, *(name for each in (known, *others) for name in each.at_stake(node))}
    whose = [name for name in mirror.nodes if name in at_stake]
    if code := _refused(warning, word=mirror.hierarchy, whose=whose, given=given, option="--lose-writes-of"):
        return code
    return _bring_in(client, options, "force", {"node": node, "lose_writes_of": whose})


def listed_nodes(nodes: str | None) -> list[str]:
    return [node for node in (nodes or "").split(",") if node]


def _unknown(mirror: MirrorReport, node: str) -> int:
    """0 for one of its nodes, or else the exit code."""
    if node in mirror.nodes:
        return exits.OK
    complain(f'{mirror.tag} has no copy on a node called "{node}"', f"it has on {' and '.join(mirror.nodes)}")
    return exits.REFUSED


def _what_is_lost(mirror: MirrorReport, node: str) -> Iterator[str]:
    known = copies(mirror)
    copy, more = known.of(node), " and ".join(known.at_stake(node))
    yield (
        f"{mirror.hierarchy} will run on the copy of {node}; writes that this copy doesn't have are "
        "lost permanently:"
    )
    if copy.holds is Holds.WHOLE:
        yield f"  it goes back to its state {as_of(copy)}"
    else:
        yield f"  it is unknown whether the copy of {node} is complete, and how old it is"
    if more:
        yield f"  {more} may have acknowledged writes that {node} lacks, and will be overwritten"
    for each in known.each:
        if each.good:
            loses_nothing = f"kage in-service {mirror.hierarchy} --node {each.node}"
            yield f"  {each.node} answers and its copy is complete: with {loses_nothing} nothing is lost"
    details = mirror.nodes[node].details if node in mirror.nodes else None
    if details is not None and details.disk.why:
        yield f"  the disk of {node}: {details.disk.why}"


def _refused(warning: str, *, word: str, whose: list[str], given: list[str] | None, option: str) -> int:
    """0 when a person has agreed, or else the exit code: by the option, or by typing `word`."""
    wanted = f"{option} {shlex.quote(','.join(whose))}"  # where no copy counts: of nobody, ''
    if given is not None:
        if sorted(given) == sorted(whose):
            return exits.OK
        complain(f"{option} {','.join(given)} doesn't name what will be lost", f"use {wanted}")
        return exits.USAGE
    if not sys.stdin.isatty():
        complain(
            f"{warning}\nthis needs your confirmation, and standard input is no terminal",
            f"to accept the loss, add {wanted}",
        )
        return exits.USAGE
    if is_typed(word, warning):
        return exits.OK
    complain("nothing was done", f"to continue, type {word}, or add {wanted}")
    return exits.REFUSED


def _bring_in(client: AgentClient, options: Namespace, verb: str, body: dict[str, object]) -> int:
    """Have the copy trusted, and watch the hierarchy come in service on it."""
    answer = client.ask_mirror(options.tag, verb, body)
    options.name = options.tag
    return follow(client, options, answer, in_service_on(options.node))


def _await_creation(client: AgentClient, options: Namespace, began: float) -> JobDetails | None:
    """The kit's job once it has ended, or as it is when time is up; None where it needs none."""
    again = "run the same command again: it continues where it stopped"
    with ProgressLine(wanted=not options.json, without_us=again) as progress:
        while True:
            mirror = client.mirror(options.tag)
            job = _creation(mirror, options.node) if mirror.nodes[options.node].details else _UNTOLD
            if job is None or job.state != "running":
                return job
            if time.monotonic() - began >= options.timeout / 1_000:
                return job
            percent = f", {job.percent:.0f} %" if job.percent is not None else ""
            progress.tell(f"creating the copy of {options.node}{percent}")
            time.sleep(POLL_S)


def _creation(mirror: MirrorReport, node: str) -> JobDetails | None:
    on = mirror.nodes.get(node)
    job = on.details.job if on is not None and on.details is not None else None
    return job if job is not None and job.verb == "create" else None


def _not_in_time(options: Namespace) -> int:
    text, hint = f"the copy of {options.node} is still being created", "run the same command again later"
    if options.json:
        print_json(MoveReport(accepted=True, reached=False, text=text, took_ms=options.timeout))
    else:
        complain(text, hint)
    return exits.TIMED_OUT


def _tell(options: Namespace, text: str) -> None:
    if not options.json:
        say(text)
