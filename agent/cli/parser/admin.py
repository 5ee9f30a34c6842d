"""Parsers of the administrative subcommands: backup, upgrade, support, replay, import and help."""

from pathlib import Path

from agent.cli.parser.builder import CommandGroup, add_node, add_package, add_state_dir


def _replay(commands: CommandGroup) -> None:
    parser = commands.add(
        "replay",
        "tools.offline:replay_journal",
        "replay an agent's decision journal offline, and print each decision",
    )
    parser.add_argument(
        "file", type=Path, metavar="FILE", help="the journal file to replay; journal-0.jsonl is the newest"
    )


def _version(commands: CommandGroup) -> None:
    commands.add("version", "tools.offline:show_version", "print the installed version of Kagemusha")


def _help(commands: CommandGroup) -> None:
    parser = commands.add(
        "help", "tools.help:show_help", "show the help of a subcommand, or list all subcommands"
    )
    parser.add_argument(
        "verb",
        nargs="*",
        metavar="SUBCOMMAND",
        help="the subcommand to show help for, such as switchover or mirror create",
    )


def _completion(commands: CommandGroup) -> None:
    parser = commands.add(
        "completion",
        "tools.completion:show_script",
        "print a shell completion script for kage",
    )
    parser.add_argument("shell", choices=("bash", "zsh"), help="the shell to generate the script for")


def _support(commands: CommandGroup) -> None:
    parser = commands.add(
        "support",
        "show.support:make_bundle",
        "collect logs, status and configuration into a support bundle, with secrets redacted",
    )
    parser.add_argument(
        "file",
        type=Path,
        nargs="?",
        metavar="FILE",
        help="the .tar.gz file to create (default: a file in the current directory, named after the "
        "host and the time)",
    )
    parser.add_argument(
        "--include-output",
        action="store_true",
        help="also collect what applications, scripts and checks have printed, which may contain any secret",
    )
    add_state_dir(parser)


def _backup(commands: CommandGroup) -> None:
    parser = commands.add(
        "backup",
        "setup.backup:create",
        "back up or restore the cluster configuration and key; for the data, see `kage mirror backups`",
    )
    actions = commands.add_actions(parser)
    create = actions.add(
        "create",
        "setup.backup:create",
        "save the configuration and the cluster key, but no data, in a file; store it securely",
    )
    create.add_argument(
        "file", type=Path, metavar="FILE", help="the .tar.gz file to create; it must not exist yet"
    )
    add_state_dir(create)
    restore = actions.add(
        "restore",
        "setup.backup:restore",
        "restore the configuration and the cluster key from a backup, if no other node still has them",
    )
    restore.add_argument("file", type=Path, metavar="FILE", help="the backup file to restore")
    restore.add_argument(
        "--yes", action="store_true", help="replace existing files without asking for confirmation"
    )
    add_node(restore)
    add_state_dir(restore)


def _upgrade(commands: CommandGroup) -> None:
    parser = commands.add(
        "upgrade",
        "setup.upgrade:show_plan",
        "print the commands for a rolling upgrade or downgrade, in the order to run them",
    )
    parser.add_argument(
        "--plan", action="store_true", required=True, help="print the commands without running them"
    )
    add_package(parser, "package")


def _import_lifekeeper(commands: CommandGroup) -> None:
    parser = commands.add(
        "import-lifekeeper",
        "setup.import_lifekeeper:convert",
        "generate cluster.toml from the output of LifeKeeper's lcdstatus command",
    )
    parser.add_argument(
        "file",
        type=Path,
        nargs="?",
        default=Path("-"),
        metavar="FILE",
        help="a file with the output of lcdstatus (default: - for standard input)",
    )
    parser.add_argument(
        "--node",
        metavar="NODE",
        help="the host on which lcdstatus was run, if its output does not name that host",
    )


SUBCOMMANDS = (_replay, _version, _help, _completion, _support, _backup, _upgrade, _import_lifekeeper)
