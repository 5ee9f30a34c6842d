"""Verbs for whoever looks after the machines: backups, upgrades, what support needs, and `kage` itself."""

from __future__ import annotations

from pathlib import Path

from agent.cli.parser.builder import CommandGroup, add_node, add_package, add_state_dir


def _replay(menu: CommandGroup) -> None:
    verb = menu.add("replay", "tools.offline:walk_again", "replay a journal, decision by decision")
    verb.add_argument("file", type=Path, metavar="FILE", help="the journal; journal-0.jsonl is the newest")


def _version(menu: CommandGroup) -> None:
    menu.add("version", "tools.offline:show_version", "print the version")


def _help(menu: CommandGroup) -> None:
    verb = menu.add("help", "tools.help:show_help", "explain a verb, or name them all")
    verb.add_argument("verb", nargs="*", metavar="VERB", help="such as in-service, or mirror create")


def _completion(menu: CommandGroup) -> None:
    verb = menu.add(
        "completion",
        "tools.completion:show_script",
        "print a script that completes kage's commands in a shell",
    )
    verb.add_argument("shell", choices=("bash", "zsh"), help="whose script")


def _support(menu: CommandGroup) -> None:
    verb = menu.add(
        "support", "show.support:make_bundle", "collect diagnostic information in one file, without secrets"
    )
    verb.add_argument(
        "file",
        type=Path,
        nargs="?",
        metavar="FILE",
        help="a new .tar.gz (default: one with node and time here)",
    )
    add_state_dir(verb)


def _backup(menu: CommandGroup) -> None:
    verb = menu.add(
        "backup", "setup.backup:create", "keep the configuration and the cluster's key in one file"
    )
    actions = menu.of(verb)
    create = actions.add("create", "setup.backup:create", "make a backup; it contains the cluster's key")
    create.add_argument("file", type=Path, metavar="FILE", help="a new .tar.gz")
    add_state_dir(create)
    restore = actions.add(
        "restore",
        "setup.backup:restore",
        "restore configuration and key where no other node of the cluster has them",
    )
    restore.add_argument("file", type=Path, metavar="FILE", help="the backup")
    restore.add_argument("--yes", action="store_true", help="replace files without asking")
    add_node(restore)
    add_state_dir(restore)


def _upgrade(menu: CommandGroup) -> None:
    verb = menu.add(
        "upgrade", "setup.upgrade:show_plan", "print the commands that upgrade the cluster, in order"
    )
    verb.add_argument("--plan", action="store_true", required=True, help="only print them")
    add_package(verb, "package")


def _import_lifekeeper(menu: CommandGroup) -> None:
    verb = menu.add(
        "import-lifekeeper", "setup.import_lifekeeper:convert", "turn what lcdstatus prints into cluster.toml"
    )
    verb.add_argument(
        "file",
        type=Path,
        nargs="?",
        default=Path("-"),
        metavar="FILE",
        help="what it printed (default: - for stdin)",
    )
    verb.add_argument("--node", metavar="NODE", help="the machine that printed it, where it doesn't say")


VERBS = (_replay, _version, _help, _completion, _support, _backup, _upgrade, _import_lifekeeper)
