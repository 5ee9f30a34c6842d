#!/opt/kagemusha/bin/python -I
"""Fetch the cluster key and cluster.toml from Parameter Store: at the first boot, and when they have changed.

`kagemusha-configure [FOLDER]`: parameters.json in that folder, /etc/kagemusha if none is named, says where
from. Each file is replaced whole or not at all, in the order of that list; the agent checks what it is given
and keeps its old configuration if the new one is wrong. A cluster key that is there stays: `kage keygen`
rotates it on the nodes, and Parameter Store holds the first one for ever. What can't be had is said at once;
at the first boot kagemusha-first-boot.service asks again.
"""

from __future__ import annotations

import json
import os
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

KEY = "cluster.key"
REPLICATION_PATH = '\ncomm_path = "replication"\n'
CONFIG = Config(connect_timeout=5, read_timeout=10, retries={"mode": "standard", "total_max_attempts": 3})
WHY = {
    "ParameterNotFound": "it isn't there yet. Terraform writes it once all that it names is made",
    "AccessDeniedException": "this node's role may not read it, or not yet",
}
HOUR = (
    "The cluster key can be read for an hour from the instance's creation. Copy cluster.key from another "
    "node, or run `terraform apply -replace=ADDRESS` with the address of this node's terraform_data.created"
)


def main() -> None:
    """Fetch each file; ends the process with a message if one can't be had."""
    folder = Path(sys.argv[1] if len(sys.argv) > 1 else "/etc/kagemusha")
    wanted = json.loads((folder / "parameters.json").read_text())
    ssm = boto3.client("ssm", region_name=wanted.pop("region"), config=CONFIG)
    for file, parameter in wanted.items():
        if file != KEY or not (folder / KEY).exists():
            text = fetch(ssm, parameter)
            put(folder / file, text if file == KEY else for_installed_release(text))


def fetch(ssm: Any, parameter: str) -> str:
    """Its value."""
    try:
        return ssm.get_parameter(Name=parameter, WithDecryption=True)["Parameter"]["Value"]
    except ClientError as error:
        code = error.response["Error"]["Code"]
        hint = f". {HOUR}" if code == "AccessDeniedException" and parameter.endswith(KEY) else ""
        sys.exit(f"kagemusha-configure: {parameter}: {WHY.get(code, error)}{hint}")
    except (BotoCoreError, RuntimeError) as error:  # the last: the clock isn't right yet
        sys.exit(f"kagemusha-configure: {parameter}: {error}")


def for_installed_release(config: str) -> str:
    """Remove the mirror's `comm_path` if the installed agent is of a release that would reject the key."""
    if REPLICATION_PATH not in config or agent_knows_comm_path():
        return config
    print("kagemusha-configure: this release has no comm_path; the mirror uses the first comm path")
    return config.replace(REPLICATION_PATH, "\n")


def agent_knows_comm_path() -> bool:
    """Inspect the agent that is installed for this interpreter."""
    try:
        return hasattr(import_module("recovery_kits.mirror.parameters").MirrorParameters, "comm_path")
    except (ImportError, AttributeError):  # a release that has moved the class
        return True


def put(path: Path, text: str) -> None:
    """Replace the file; only root can read it from its first byte on."""
    new = path.with_name(path.name + ".new")
    new.unlink(missing_ok=True)
    with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o400), "w") as file:
        file.write(text.rstrip("\n") + "\n")
        file.flush()
        os.fsync(file.fileno())
    new.rename(path)


if __name__ == "__main__":
    main()
