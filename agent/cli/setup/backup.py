"""`kage backup create | restore`: save or restore the cluster configuration, its history and the cluster key.

`agent.provision.exchange.bundle` defines the contents of the backup file.

Invariants:
- A restore never installs a configuration or key that differs from the one used by a running agent, whether
  on this node or on a peer.
"""

from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path

from agent.api.reports import AnswerReport
from agent.comm.keys import KeyFileError
from agent.comm.passive_probe import collect_heartbeats, sending_peers
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.local_node import local_voter
from agent.core.ids import NodeId
from agent.i18n import in_english
from agent.provision.exchange.bundle import CONFIGURATION, Bundle, create_bundle, read_bundle
from agent.reconfig.active import SavedConfigDamagedError, read_saved_config
from agent.reconfig.consequences.separation import find_separations
from agent.reconfig.startup import LISTEN_INTERVALS
from agent.system.files.atomic_file import create_file
from agent.system.files.instance_lock import DirectoryInUseError, lock_directories
from agent.system.text import shell_word
from agent.terminal import exits
from agent.terminal.archive import BadArchiveError
from agent.terminal.config_file import load_error_hint, load_file
from agent.terminal.output import print_error, print_response
from recovery_kits.registry import kits


def create(options: Namespace) -> int:
    """Run `kage backup create`: write the configuration, history and key to a new owner-only file."""
    file: Path = options.file
    try:
        config = load_file(options.config, options.socket)
        create_file(file, create_bundle(config, options.state_dir))
    except ConfigError as error:
        print_error(str(error), load_error_hint(options.config, "kage --config FILE backup create …"))
        return exits.USAGE
    except KeyFileError as error:
        print_error(str(error))
        return exits.REFUSED
    except FileExistsError:
        print_error(
            f"cannot create the backup: {file} already exists",
            "specify a different file; a backup never overwrites an existing file",
        )
        return exits.REFUSED
    text = (
        f"Saved the configuration and key of cluster {config.cluster.name} to {file}. Store it "
        "securely: anyone who can read it can join the cluster. It contains no application data, which "
        "`kage mirror snapshot` backs up."
    )
    return _print_result(options, AnswerReport(accepted=True, text=text))


def restore(options: Namespace) -> int:
    """Run `kage backup restore`: show what would be replaced, ask for confirmation, and install the files.

    The restore is refused if the local agent is running, or if a running peer uses a different configuration
    or cluster key than the backup.
    """
    try:
        backup = read_bundle(options.file, options.config)
    except (BadArchiveError, KeyFileError) as error:
        print_error(str(error), "specify a file that was created by `kage backup create`")
        return exits.USAGE
    except ConfigError as error:
        print_error(
            str(error),
            f"extract the configuration from the backup and correct it: tar -xf {shell_word(options.file)} "
            f"{CONFIGURATION}",
        )
        return exits.USAGE
    if not backup.changed_files:
        return _print_result(
            options,
            AnswerReport(
                accepted=True,
                text="Nothing to restore: the configuration and the cluster key already match the backup.",
            ),
        )
    directories = (options.state_dir, options.socket.parent)
    try:
        with lock_directories(directories):
            pass
        node = local_voter(backup.config, options.node)
        if node is not None and (reasons := list(_peer_conflicts(backup, node))):
            return _print_result(options, AnswerReport(accepted=False, text="\n".join(reasons)))
        if code := backup.confirm_replacement(str(options.file), yes=options.yes):
            return code
        # The lock prevents an agent from starting with one old and one new file.
        with lock_directories(directories):
            backup.install(options.state_dir)
    except DirectoryInUseError:
        return _print_result(
            options, AnswerReport(accepted=False, text=_running_agent_refusal(backup, options.file))
        )
    names = " and ".join(map(str, backup.changed_files))
    lines = [f"Restored {names}. Next, run `kage check` and start the agent."]
    if reasons := _predict_separations(backup, options.state_dir):
        lines += ["warning: the agent will reject this file, and keep its last configuration:", *reasons]
    return _print_result(options, AnswerReport(accepted=True, text="\n".join(lines)))


def _predict_separations(backup: Bundle, state_dir: Path) -> list[str]:
    """Return the ways in which the restored file would separate a service from its data."""
    try:
        if (saved := read_saved_config(state_dir)) is None:
            return []
        active = parse(saved.text, backup.config.source, kits(), None)
    except SavedConfigDamagedError, ConfigError:
        return []  # The agent ignores such a saved configuration.
    return [in_english(reason) for reason in find_separations(active, backup.config, state_dir)]


def _running_agent_refusal(backup: Bundle, file: Path) -> str:
    """Return the refusal for a node whose agent is running, with the steps to make the change online."""
    messages = []
    if backup.config.source in backup.changed_files:
        messages.append(
            "the agent on this node is running with a different configuration. To return all nodes to "
            f"the configuration in the backup, run: tar -xf {shell_word(file)} "
            f"{CONFIGURATION}; kage config apply "
            f"{CONFIGURATION}"
        )
    if (key_file := backup.config.key_file) in backup.changed_files:
        messages.append(
            "the agent on this node is running with a different cluster key. All nodes need the same "
            f"{key_file}, so copy it from a working node. To return to an old key, first stop the "
            "agents on all nodes."
        )
    return "\n".join(messages)


def _peer_conflicts(backup: Bundle, node: NodeId) -> Iterator[str]:
    """Listen for heartbeats, and yield an error if a peer's key or configuration is not the backup's."""
    config, timeout_s = (
        backup.config,
        LISTEN_INTERVALS * backup.config.cluster.heartbeat.interval_ms / 1_000,
    )
    if not (senders := sending_peers(node, config.paths, timeout_s)):
        return
    heartbeats = collect_heartbeats(node, config.paths, backup.keyring, timeout_s)
    advice = "from a running node instead of restoring the backup"
    if peers := ", ".join(sorted(senders - heartbeats.keys())):
        yield (
            f"a different cluster key is in use on {peers}. Copy {config.key_file} and {config.source} "
            f"{advice}."
        )
    if peers := ", ".join(
        sorted(peer for peer, frame in heartbeats.items() if frame.config_digest != config.digest)
    ):
        yield f"a different configuration is active on {peers}. Copy {config.source} {advice}."


def _print_result(options: Namespace, result: AnswerReport) -> int:
    return print_response(result, "nothing was changed", json=options.json)
