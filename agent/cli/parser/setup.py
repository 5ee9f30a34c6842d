"""Verbs that configure a cluster, and find out whether it can work."""

from __future__ import annotations

from argparse import ArgumentParser
from pathlib import Path

from agent.cli.parser.builder import (
    KEY_FILE,
    RUNTIME_DIR,
    CommandGroup,
    add_dry_run,
    add_file,
    add_hierarchy,
    add_node,
    add_state_dir,
    add_timeout,
)
from agent.cli.parser.values import account, own_setting, path_address, region


def _agent(menu: CommandGroup) -> None:
    verb = menu.add(
        "agent", "tools.offline:run_agent", "run this node's agent (what the service unit starts)"
    )
    add_node(verb)
    add_state_dir(verb)
    verb.add_argument(
        "--runtime-dir",
        type=Path,
        default=Path(RUNTIME_DIR),
        metavar="DIR",
        help=f"the agent's files that don't survive a reboot (default {RUNTIME_DIR})",
    )


def _check(menu: CommandGroup) -> None:
    verb = menu.add(
        "check", "setup.check:check", "check a configuration file, and whether this node can do what it says"
    )
    add_file(verb)
    add_node(verb)
    verb.add_argument("--offline", action="store_true", help="check the file alone")


def _doctor(menu: CommandGroup) -> None:
    verb = menu.add(
        "doctor", "setup.doctor:show_doctor", "check the account and this machine against the configuration"
    )
    add_file(verb)
    add_node(verb)


def _iam_policy(menu: CommandGroup) -> None:
    verb = menu.add(
        "iam-policy", "tools.iam_policy:show_policy", "print the least IAM policy for the configuration"
    )
    verb.add_argument("--node", metavar="NODE", help="for this node alone (default: one for all)")
    verb.add_argument(
        "--account", type=account, metavar="ID", help="the account's number (default: this machine's)"
    )
    verb.add_argument(
        "--region", type=region, metavar="REGION", help="default: that of [aws], or this machine's"
    )
    verb.add_argument("--with-doctor", action="store_true", help="also allow what `kage doctor` asks AWS")
    verb.add_argument(
        "--with-snapshots", action="store_true", help="also allow what `kage mirror snapshot` does"
    )


def _config(menu: CommandGroup) -> None:
    actions = menu.of(menu.add("config", "setup.config:show", "show or reload the configuration in force"))
    actions.add("show", "setup.config:show", "the configuration in force, as TOML")
    reload = actions.add("reload", "setup.config:reload", "make this node's agent read its file again")
    add_dry_run(reload)
    apply = actions.add(
        "apply", "setup.config:apply", "put a file in force on every node, if every node accepts it"
    )
    add_dry_run(apply)
    add_file(apply)
    apply.add_argument(
        "--instead-of", type=int, metavar="NUMBER", help="refuse it unless this version is in force"
    )
    actions.add("history", "setup.config:history", "what was in force on this node")
    diff = actions.add(
        "diff", "setup.config:diff", "how another node's configuration differs from this one's"
    )
    diff.add_argument("node", metavar="NODE", help="the other one")
    rollback = actions.add(
        "rollback", "setup.config:rollback", "put an earlier configuration in force again, on every node"
    )
    add_dry_run(rollback)
    rollback.add_argument("number", type=int, metavar="NUMBER", help="as kage config history shows it")
    actions.add("path", "setup.config:path", "which file `kage` reads")


def _extend(menu: CommandGroup) -> None:
    for name, summary in (
        ("extend", "let another node of the cluster run a hierarchy"),
        ("unextend", "remove a node from those that may run a hierarchy"),
    ):
        verb = menu.add(name, f"setup.config:{name}", summary)
        add_hierarchy(verb)
        verb.add_argument("node", metavar="NODE", help="that node")
        if name == "extend":
            _add_own_settings(verb)
        add_dry_run(verb)


def _add_own_settings(verb: ArgumentParser) -> None:
    verb.add_argument(
        "--set",
        dest="settings",
        metavar="TAG.KEY=TEXT",
        action="append",
        default=[],
        type=own_setting,
        help="that node's own parameter of a resource or fencing level, such as its disk; may be repeated",
    )


def _node(menu: CommandGroup) -> None:
    actions = menu.of(menu.add("node", "setup.node:replace", "change which machines the cluster consists of"))
    verb = actions.add(
        "replace", "setup.node:replace", "another machine takes the place and the name of a node"
    )
    verb.add_argument("node", metavar="NODE", help="the node whose machine is lost or switched off")
    verb.add_argument(
        "addresses",
        metavar="PATH=ADDRESS",
        nargs="*",
        type=path_address,
        help="the new machine's address on a comm path, if it differs",
    )
    _add_own_settings(verb)
    add_dry_run(verb)
    verb = actions.add("add", "setup.node:add", "add a node; then start its agent at once")
    verb.add_argument("node", metavar="NODE", help="its name")
    verb.add_argument(
        "addresses",
        metavar="PATH=ADDRESS",
        nargs="+",
        type=path_address,
        help="its address on each comm path",
    )
    _add_own_settings(verb)
    add_dry_run(verb)
    verb = actions.add("remove", "setup.node:remove", "remove a node; stop its agent first")
    verb.add_argument("node", metavar="NODE", help="the node to remove")
    add_dry_run(verb)
    verb = actions.add(
        "invite",
        "setup.invite:invite",
        "send configuration and key to a node's new machine, where kage join receives them",
    )
    verb.add_argument("node", metavar="NODE", help="the node, which must be in the configuration already")
    add_state_dir(verb)
    add_timeout(verb, "30min")


def _join(menu: CommandGroup) -> None:
    verb = menu.add(
        "join",
        "setup.join:join",
        "get configuration and key from the cluster whose node invites this machine",
    )
    verb.add_argument("--yes", action="store_true", help="replace files without asking")
    add_node(verb)
    add_state_dir(verb)
    add_timeout(verb, "10min")


def _notify(menu: CommandGroup) -> None:
    verb = menu.add("notify", "setup.notify:send_tests", "test whether notices reach their destinations")
    test = menu.of(verb).add(
        "test", "setup.notify:send_tests", "send a test notice to each destination, or to one"
    )
    test.add_argument("name", metavar="DESTINATION", nargs="?", help="one of [notify.NAME] (default: all)")
    add_node(test)


def _keygen(menu: CommandGroup) -> None:
    verb = menu.add(
        "keygen", "tools.offline:make_key", "make the cluster's key, once, on one node; or rotate it"
    )
    verb.add_argument(
        "file",
        type=Path,
        nargs="?",
        default=KEY_FILE,
        metavar="FILE",
        help=f"default: the configuration's key_file, or {KEY_FILE} where there is none yet",
    )
    steps = verb.add_mutually_exclusive_group()
    for option, step, summary in (
        ("--add", "add", "add a second key, which is accepted but not used for sending yet"),
        ("--promote", "promote", "send with the second key: on every node, after all have both"),
        ("--drop-old", "drop_old", "delete the old key: on every node, after all send with the new one"),
    ):
        steps.add_argument(option, dest="step", action="store_const", const=step, help=summary)


def _kit(menu: CommandGroup) -> None:
    actions = menu.of(
        menu.add("kit", "tools.kit:list_kits", "what can be protected, and how it is configured")
    )
    actions.add("list", "tools.kit:list_kits", "list the kits, and the OCF agents on this machine")
    show = actions.add(
        "show", "tools.kit:show_kit", "show a kit's parameters, or an OCF agent's, with an example"
    )
    show.add_argument("name", metavar="KIT", help="a kit such as ip, or an agent such as heartbeat:nginx")
    new = actions.add(
        "new", "tools.kit_new:make_kit", "create a folder with a working kit to start from, and its tests"
    )
    new.add_argument("name", metavar="NAME", help="the kit's, such as oracle; the folder gets the same")
    attempt = actions.add(
        "try",
        "tools.kit_try:try_action",
        "run one action of a resource, on a machine that belongs to no cluster",
    )
    attempt.add_argument("file", type=Path, metavar="FILE", help="a configuration with the resource")
    attempt.add_argument("tag", metavar="TAG", help="the resource")
    attempt.add_argument(
        "action",
        metavar="ACTION",
        choices=("restore", "remove", "force-remove", "quick-check", "recover"),
        help="restore, remove, force-remove, quick-check or recover",
    )
    attempt.add_argument(
        "--node", metavar="NODE", help="whose parameters (default: this host's, or the first's)"
    )


VERBS = (_agent, _check, _doctor, _iam_policy, _config, _extend, _node, _join, _notify, _keygen, _kit)
