"""The subcommands `kage agent`, `keygen`, `replay` and `version`, which need no running agent."""

import gc
import sys
import tomllib
from argparse import Namespace
from pathlib import Path
lazy from platform import python_version
lazy from ssl import OPENSSL_VERSION

from agent import package_build, version
from agent.cli.parser import KEY_FILE
from agent.system.text import one_line
from agent.terminal import exits
from agent.terminal.output import print_error, print_json, print_line
lazy from agent.comm import keys
lazy from agent.config.errors import ConfigError
lazy from agent.config.load import read_text
lazy from agent.storage.replay import ReplayError, replay


def run_agent(options: Namespace) -> int:
    """Run `kage agent`: run this node's agent in the foreground until it is stopped."""
    # Objects created by imports live forever. Freezing them keeps the garbage collector from scanning them,
    # both during startup and later, when a long collection would delay heartbeats.
    gc.disable()
    from agent.daemon.main import run  # noqa: PLC0415 (only this subcommand needs the runtime)

    gc.freeze()
    gc.enable()
    return run(options.config, options.node, options.state_dir, options.runtime_dir)


def make_key(options: Namespace) -> int:
    """Run `kage keygen`: create a cluster key file, or perform one step of a key rotation.

    Creating a key never overwrites an existing file.
    """
    step, summary = {
        "add": (
            keys.add,
            (
                "added a second cluster key to the key file. Copy the file securely "
                "to every node, then run: kage keygen --promote"
            ),
        ),
        "promote": (
            keys.promote,
            (
                "this node now sends with the {active} key (repeat --promote to undo this). "
                "Once every node sends with the new key, run: kage keygen --drop-old"
            ),
        ),
        "drop_old": (keys.drop_old, "deleted key {deleted}"),
        "drop_new": (keys.drop_new, "deleted key {deleted}"),
    }.get(
        options.step,
        (keys.generate, "created a new cluster key file with mode 0400. Copy it securely to every node."),
    )
    file = _key_file(options.config) if options.file is KEY_FILE else options.file
    try:
        # A key that an earlier release has added cannot be recognized as the newer one. Report the id of the
        # deleted key, so that an operator who forgot --promote notices that the new key was dropped.
        before = keys.load(file).ids if options.step else ()
        ring = step(file)
    except keys.KeyFileError as exc:
        print_error(str(exc))
        return exits.REFUSED
    summary = summary.format(
        active={None: "other", ring.active_id: "new"}.get(ring.newer_id, "old"),
        deleted=", ".join(key_id.hex() for key_id in before if key_id not in ring),
    )
    if options.json:
        print_json({"file": str(file), "keys": [key_id.hex() for key_id in ring.ids]})
    else:
        sys.stdout.write(f"{file}: {summary}\n{ring}\n")
    return exits.OK


def _key_file(config: Path) -> Path:
    """Return the key file that the configuration names, or the default path.

    The configuration is not validated, because it may still be incomplete or invalid at this stage.
    """
    try:
        configured = tomllib.loads(read_text(config))["cluster"]["key_file"]
    except ConfigError, ValueError, KeyError, TypeError:
        configured = None
    return Path(configured) if isinstance(configured, str) else KEY_FILE


def replay_journal(options: Namespace) -> int:
    """Run `kage replay`: replay a journal through the core and print the result, as a list with `--json`."""
    try:
        if options.json:
            print_json(list(replay(options.file)))
            return exits.OK
        for line in replay(options.file):
            print_line(one_line(line))
    except ReplayError as exc:
        print_error(str(exc))
        return exits.REFUSED
    return exits.OK


def show_version(options: Namespace) -> int:
    """Run `kage version`: print the versions of Kagemusha, of its Python, and of that Python's OpenSSL."""
    build, openssl = package_build(), OPENSSL_VERSION.split()[1]
    if options.json:
        print_json({"version": version(), "build": build, "python": python_version(), "openssl": openssl})
    else:
        package = f"build {build}, " if build else ""
        sys.stdout.write(f"kage {version()} ({package}Python {python_version()}, OpenSSL {openssl})\n")
    return exits.OK
