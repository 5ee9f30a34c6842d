"""Parser of `kage mirror`, which shows and controls the replication of disks between nodes."""

from argparse import ArgumentParser

from agent.cli.parser.builder import CommandGroup, add_dry_run, add_timeout, add_wait_options
from agent.cli.parser.restore import add_restore
from agent.cli.parser.snapshots import add_snapshot
from agent.cli.parser.values import rate


def _mirror(commands: CommandGroup) -> None:
    actions = commands.add_actions(
        commands.add(
            "mirror",
            "operate.mirror:show_mirrors",
            "show or control mirrors (disks that are replicated between nodes)",
        )
    )
    status = actions.add(
        "status",
        "operate.mirror:show_mirrors",
        "show the state of each replica, operations in progress, and recommended actions",
    )
    status.add_argument(
        "tag", metavar="TAG", nargs="?", help="the tag of the mirror resource (default: all mirrors)"
    )
    for name, summary in (
        ("pause", "pause replication to a node until `kage mirror resume`; its replica becomes stale"),
        ("resume", "resume replication to a node, and resync the data that changed during the pause"),
        ("resync", "detach and reattach a node's replica, and resync the blocks that differ"),
        ("full-resync", "detach and reattach a node's replica, and resync all of its data"),
    ):
        action = actions.add(name, "operate.mirror:send_target_command", summary)
        action.set_defaults(verb=name)
        _add_tag_and_node(action)
    for name, summary in (
        ("verify", "compare the replicas in the background; `kage mirror status` shows the result"),
        ("grow", "grow the mirror and then its filesystem, after the disks have been enlarged"),
        (
            "rebuild-bitmap",
            "rebuild the write-intent bitmap online, with the configured or default chunk size",
        ),
        ("encrypt", "turn on encryption of the replication traffic, without stopping the service"),
    ):
        action = actions.add(name, "operate.mirror:send_mirror_command", summary)
        action.set_defaults(verb=name)
        _add_tag(action)
        if name == "rebuild-bitmap":
            action.add_argument(
                "--kind",
                choices=("fine", "coarse"),
                metavar="KIND",
                help="convert the bitmap: fine shortens resyncs, and coarse reverts that conversion",
            )
    throttle = actions.add(
        "throttle", "operate.mirror:throttle", "limit the rate at which a mirror is resynced or verified"
    )
    _add_tag(throttle)
    throttle.add_argument(
        "rate",
        type=rate,
        metavar="RATE",
        help='the maximum amount of data per second, such as 50MB; "0" removes the limit',
    )
    add_snapshot(actions)
    add_restore(actions)
    _create(actions)
    _convert(actions)
    _unconvert(actions)
    _wipe(actions)
    _force(actions)


def _create(actions: CommandGroup) -> None:
    action = actions.add(
        "create",
        "operate.mirror_destructive:create",
        "create a mirror's first replica on a node, and bring it in service",
    )
    action.set_defaults(no_wait=False)
    _add_tag_and_node(action)
    action.add_argument(
        "--mkfs",
        choices=("xfs", "ext4"),
        metavar="TYPE",
        help="create a filesystem of this type on the mirror: xfs or ext4",
    )
    action.add_argument("--overwrite", action="store_true", help="overwrite existing data on the node's disk")
    _add_erase_unrecognised(action)
    _add_lose_writes_of(action)
    add_timeout(action, "10min")


def _convert(actions: CommandGroup) -> None:
    action = actions.add(
        "convert",
        "operate.mirror_convert:convert",
        "convert an existing ext4 or xfs filesystem in place into a mirror's first replica, and bring "
        "it in service",
    )
    action.set_defaults(no_wait=False)
    _add_tag_and_node(action)
    add_dry_run(action)
    _add_erase_unrecognised(action)
    _add_lose_writes_of(action)
    add_timeout(action, "10min")


def _unconvert(actions: CommandGroup) -> None:
    action = actions.add(
        "unconvert",
        "operate.mirror_convert:unconvert",
        "undo `kage mirror convert`: turn a node's replica back into a plain filesystem",
    )
    _add_tag_and_node(action)
    add_dry_run(action)
    _add_lose_writes_of(action)
    add_timeout(action, "1min")


def _wipe(actions: CommandGroup) -> None:
    action = actions.add(
        "wipe",
        "operate.mirror_destructive:wipe",
        "erase a node's replica, so that it can be rebuilt by a full resync",
    )
    _add_tag_and_node(action)
    action.add_argument(
        "--lose-copy-of",
        metavar="NODE",
        help="confirm without a prompt that the replica on NODE will be erased",
    )


def _force(actions: CommandGroup) -> None:
    action = actions.add(
        "force",
        "operate.mirror_destructive:force",
        "bring a stale replica in service when the in-sync replicas are lost; the writes that it "
        "missed are lost",
    )
    _add_tag_and_node(action)
    _add_lose_writes_of(action)
    add_wait_options(action)


def _add_tag(action: ArgumentParser) -> None:
    action.add_argument("tag", metavar="TAG", help="the tag of the mirror resource")


def _add_tag_and_node(action: ArgumentParser) -> None:
    _add_tag(action)
    action.add_argument("node", metavar="NODE", help="the node whose replica to act on")


def _add_erase_unrecognised(action: ArgumentParser) -> None:
    action.add_argument(
        "--erase-unrecognised",
        metavar="NODE,…",
        help="erase the disks of these nodes without a prompt if their content is unrecognised, as on "
        "new encrypted volumes",
    )


def _add_lose_writes_of(action: ArgumentParser) -> None:
    action.add_argument(
        "--lose-writes-of",
        metavar="NODE,…",
        help="confirm without a prompt that writes stored only on these nodes may be lost",
    )


SUBCOMMANDS = (_mirror,)
