"""`kage mirror`: replicated data."""

from __future__ import annotations

from argparse import ArgumentParser

from agent.cli.parser.builder import CommandGroup, add_dry_run, add_timeout, add_waiting
from agent.cli.parser.snapshots import add_snapshot
from agent.cli.parser.values import rate


def _mirror(menu: CommandGroup) -> None:
    actions = menu.of(menu.add("mirror", "operate.mirror:show", "show or control replicated data"))
    status = actions.add(
        "status", "operate.mirror:show", "show every copy: its state, what is in progress, what to do"
    )
    status.add_argument("tag", metavar="TAG", nargs="?", help="the replicated resource (default: all)")
    for name, summary in (
        ("pause", "stop copying to a node until resume; its copy is then not in sync"),
        ("resume", "copy to a node again what changed in the meantime"),
        ("resync", "detach a node's copy and copy what differs"),
        ("full-resync", "detach a node's copy and copy everything"),
    ):
        action = actions.add(name, "operate.mirror:ask_about_node", summary)
        action.set_defaults(verb=name)
        _add_copy(action)
    for name, summary in (
        ("verify", "compare the copies in the background; status shows the result"),
        ("grow", "use larger disks: the mirror grows, then the filesystem on it"),
        ("rebuild-bitmap", "give the bitmap the configured or default chunk size, while the service runs"),
        ("encrypt", "encrypt what is copied, while the service runs"),
    ):
        action = actions.add(name, "operate.mirror:ask_about_all", summary)
        action.set_defaults(verb=name)
        _add_tag(action)
    throttle = actions.add("throttle", "operate.mirror:throttle", "limit how much is copied per second")
    _add_tag(throttle)
    throttle.add_argument("rate", type=rate, metavar="RATE", help='such as 50MB; "0": no limit')
    add_snapshot(actions)
    _create(actions)
    _convert(actions)
    _unconvert(actions)
    _wipe(actions)
    _force(actions)


def _create(actions: CommandGroup) -> None:
    action = actions.add(
        "create", "operate.mirror_destructive:create", "make the first copy, and bring it in service"
    )
    action.set_defaults(no_wait=False)
    _add_copy(action)
    action.add_argument(
        "--mkfs", choices=("xfs", "ext4"), metavar="TYPE", help="make a filesystem on it, xfs or ext4"
    )
    action.add_argument("--overwrite", action="store_true", help="overwrite what is on that disk")
    _add_erase_unrecognised(action)
    _add_lost_writes(action)
    add_timeout(action, "10min")


def _convert(actions: CommandGroup) -> None:
    action = actions.add(
        "convert",
        "operate.mirror_convert:convert",
        "make an existing ext4 or xfs filesystem the first copy in place, and bring it in service",
    )
    action.set_defaults(no_wait=False)
    _add_copy(action)
    add_dry_run(action)
    _add_erase_unrecognised(action)
    _add_lost_writes(action)
    add_timeout(action, "10min")


def _unconvert(actions: CommandGroup) -> None:
    action = actions.add(
        "unconvert", "operate.mirror_convert:unconvert", "make a converted disk a plain filesystem again"
    )
    _add_copy(action)
    add_dry_run(action)
    _add_lost_writes(action)
    add_timeout(action, "1min")


def _wipe(actions: CommandGroup) -> None:
    action = actions.add(
        "wipe", "operate.mirror_destructive:wipe", "erase a node's disk, so that it can be filled again"
    )
    _add_copy(action)
    action.add_argument("--lose-copy-of", metavar="NODE", help="confirm the loss without asking")


def _force(actions: CommandGroup) -> None:
    action = actions.add(
        "force", "operate.mirror_destructive:force", "use a copy that lacks writes, when the others are lost"
    )
    _add_copy(action)
    _add_lost_writes(action)
    add_waiting(action)


def _add_tag(action: ArgumentParser) -> None:
    action.add_argument("tag", metavar="TAG", help="the replicated resource")


def _add_copy(action: ArgumentParser) -> None:
    _add_tag(action)
    action.add_argument("node", metavar="NODE", help="whose copy")


def _add_erase_unrecognised(action: ArgumentParser) -> None:
    action.add_argument(
        "--erase-unrecognised",
        metavar="NODE,…",
        help="erase these nodes' disks without asking if they have unrecognised content, as new encrypted "
        "volumes do",
    )


def _add_lost_writes(action: ArgumentParser) -> None:
    action.add_argument(
        "--lose-writes-of", metavar="NODE,…", help="confirm the loss: the nodes whose writes may be lost"
    )


VERBS = (_mirror,)
