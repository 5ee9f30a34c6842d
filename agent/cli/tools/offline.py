"""The verbs that need no agent: `agent` itself, `keygen`, `replay` and `version`."""

from __future__ import annotations

import gc
import sys
import tomllib
from argparse import Namespace
from pathlib import Path

from agent import version
from agent.cli import exits
from agent.cli.parser import KEY_FILE
from agent.cli.ui.terminal import complain, print_json, say
from agent.system.text import one_line


def run_agent(options: Namespace) -> int:
    """Run this node's agent until it is told to end."""
    gc.disable()  # what modules make stays: no collection need look at it, now or while heartbeats wait
    from agent.daemon import run  # noqa: PLC0415 (only this verb needs the runtime)

    gc.freeze()
    gc.enable()
    return run(options.config, options.node, options.state_dir, options.runtime_dir)


def make_key(options: Namespace) -> int:
    """Write a new cluster key, never over an old one; or take one step of a rotation."""
    from agent.comm import keys  # noqa: PLC0415 (loads the ciphers)

    step, then = {
        "add": (keys.add, "added a second key; copy the file securely to every node, then use --promote"),
        "promote": (
            keys.promote,
            "this node sends with the other key; --promote again undoes it. Once all nodes do: --drop-old",
        ),
        "drop_old": (keys.drop_old, "deleted key {deleted}"),
    }.get(options.step, (keys.generate, "a new key, mode 0400; copy it securely to every node"))
    file = _key_file(options.config) if options.file is KEY_FILE else options.file
    try:
        # The file doesn't tell which key is older: who forgot --promote must see that the new one went.
        before = keys.load(file).ids if options.step else ()
        ring = step(file)
    except keys.KeyFileError as exc:
        complain(str(exc))
        return exits.REFUSED
    then = then.format(deleted=", ".join(key_id.hex() for key_id in before if key_id not in ring))
    if options.json:
        print_json({"file": str(file), "keys": [key_id.hex() for key_id in ring.ids]})
    else:
        sys.stdout.write(f"{file}: {then}\n{ring}\n")
    return exits.OK


def _key_file(config: Path) -> Path:
    """The one that the configuration names. The rest of it may be missing yet, or wrong."""
    from agent.config.errors import ConfigError  # noqa: PLC0415 (takes 0.1 s to load)
    from agent.config.load import read_text  # noqa: PLC0415

    try:
        named = tomllib.loads(read_text(config))["cluster"]["key_file"]
    except (ConfigError, ValueError, KeyError, TypeError):
        named = None
    return Path(named) if isinstance(named, str) else KEY_FILE


def walk_again(options: Namespace) -> int:
    """Walk a journal again; with --json one list of its lines."""
    from agent.storage.replay import ReplayError, replay  # noqa: PLC0415

    try:
        if options.json:
            print_json(list(replay(options.file)))
            return exits.OK
        for line in replay(options.file):
            say(one_line(line))
    except ReplayError as exc:
        complain(str(exc))
        return exits.REFUSED
    return exits.OK


def show_version(options: Namespace) -> int:
    """The version of this kage."""
    if options.json:
        print_json({"version": version()})
    else:
        sys.stdout.write(f"kage {version()}\n")
    return exits.OK
