"""`kage backup create | restore`: the cluster's configuration, its history and its key, in one file.

Keeps: where the cluster runs, on this node or on others, no configuration and no key that differ from theirs
are put in place. What gets into one: `bundle`.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path

from agent.api.reports import AnswerReport
from agent.cli import exits
from agent.cli.common.archive import BadArchive
from agent.cli.common.config_file import load_file, unread
from agent.cli.setup.bundle import CONFIGURATION, Bundle, bundle_up, read_bundle
from agent.cli.ui.terminal import complain, tell_answer
from agent.comm.keys import KeyFileError
from agent.comm.passive_probe import overhear, speaking
from agent.config.errors import ConfigError
from agent.core.ids import NodeId
from agent.reconfig.startup import OVERHEAR_INTERVALS
from agent.system.atomic_file import create_file
from agent.system.hostname import this_node
from agent.system.instance_lock import AlreadyInUse, only_agent


def create(options: Namespace) -> int:
    """Write both into a new file that only its owner can read."""
    file: Path = options.file
    try:
        config = load_file(options.config, options.socket)
        create_file(file, bundle_up(config, options.state_dir))
    except ConfigError as error:
        complain(str(error), unread(options.config, "kage --config FILE backup create …"))
        return exits.USAGE
    except KeyFileError as error:
        complain(str(error))
        return exits.REFUSED
    except FileExistsError:
        complain(f"{file} exists already", "name another file; a backup is never overwritten")
        return exits.REFUSED
    text = f"{file}: the configuration and the key of {config.cluster.name}; anyone who can read it can join"
    return _answer(options, AnswerReport(accepted=True, text=text))


def restore(options: Namespace) -> int:
    """Show what would be replaced, ask, and put both in place."""
    try:
        backup = read_bundle(options.file, options.config)
    except (BadArchive, KeyFileError) as error:
        complain(str(error), "name a file that `kage backup create` made")
        return exits.USAGE
    except ConfigError as error:
        complain(
            str(error), f"take the configuration out and correct it: tar -xf {options.file} {CONFIGURATION}"
        )
        return exits.USAGE
    if not backup.differs:
        return _answer(options, AnswerReport(accepted=True, text="both files are in place already"))
    directories = (options.state_dir, options.socket.parent)
    try:
        with only_agent(directories):
            pass
        node = this_node(backup.config.cluster.nodes, options.node)
        if node is not None and (reasons := list(_against(backup, node))):
            return _answer(options, AnswerReport(accepted=False, text="\n".join(reasons)))
        if code := backup.unconfirmed(str(options.file), yes=options.yes):
            return code
        with only_agent(directories):  # none starts with one of them old and the other new
            backup.put_in_place(options.state_dir)
    except AlreadyInUse:
        return _answer(options, AnswerReport(accepted=False, text=_while_running(backup, options.file)))
    names = " and ".join(map(str, backup.differs))
    return _answer(
        options, AnswerReport(accepted=True, text=f"restored {names}; next: kage check, then start the agent")
    )


def _while_running(backup: Bundle, file: Path) -> str:
    """How it is done where an agent runs: by the ways in which a running cluster changes."""
    ways = []
    if backup.config.source in backup.differs:
        ways.append(
            f"an agent runs here with another configuration. To go back to this one on all nodes: "
            f"tar -xf {file} {CONFIGURATION}; kage config apply {CONFIGURATION}"
        )
    if (key_file := backup.config.key_file) in backup.differs:
        ways.append(
            f"an agent runs here with another key; all nodes need the same {key_file}: copy it from one that "
            "works. To go back to an old key, first stop the agents of all nodes"
        )
    return "\n".join(ways)


def _against(backup: Bundle, node: NodeId) -> Iterator[str]:
    """What other nodes go by that differs from the backup."""
    config, within_s = backup.config, OVERHEAR_INTERVALS * backup.config.cluster.heartbeat.interval_ms / 1_000
    if not (speak := speaking(node, config.paths, within_s)):
        return
    heard = overhear(node, config.paths, backup.keyring, within_s)
    instead = "from there, and not from a backup"
    if others := ", ".join(sorted(speak - heard.keys())):
        yield f"{others} runs with another key: copy {config.key_file} and {config.source} {instead}"
    digests = {config.digest, config.text_digest}
    if others := ", ".join(
        sorted(each for each, frame in heard.items() if frame.config_digest not in digests)
    ):
        yield f"{others} runs with another configuration: copy {config.source} {instead}"


def _answer(options: Namespace, answer: AnswerReport) -> int:
    return tell_answer(answer, "nothing was changed", json=options.json)
