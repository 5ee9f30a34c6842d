"""Tests that the digests of files, which agents store and exchange, are those of the previous release."""

import json
import os
import subprocess
import sys

import pytest

from tests.readiness.comparison.test_file_rules import OTHER_FILES, SERVER_FILES, SETTINGS
from tests.released.checkout import PREVIOUS_RELEASE, ROOT, release_environment

pytestmark = pytest.mark.slow

PRINT_DIGESTS = """
import asyncio, sys
from pathlib import Path
from unittest.mock import AsyncMock
import msgspec
from recovery_kits.contract import Same
from agent.readiness.comparison import file_facts
from agent.readiness.comparison.fingerprint import HostFacts
from agent.readiness.comparison.history import read_files
from agent.readiness.comparison.scope import Scope
from agent.readiness.essentials.code import CodeDigests, CodeTree
from agent.readiness.files.disk import read_file

async def main(root):
    # On a busy host, the hashing of a really large file would exceed the timeout of a disk.
    limit, file_facts.MAX_HASHED_BYTES = file_facts.MAX_HASHED_BYTES, 2_000_000
    paths = [*sorted(root.iterdir()), root / "missing"]
    # Release 0.8.0 sets this field unless a standby runs 0.7.0.
    released = {"hashes_large_files": True} if hasattr(Scope, "hashes_large_files") else {}
    scope = Scope([Path(f"{path}:server_id") for path in paths if "accepted" in path.name], **released)
    facts = HostFacts(None)
    facts.packages = AsyncMock(**{"describe_owner.return_value": ""})
    items = [Same(kind, str(path)) for kind in ("file", "program", "link") for path in paths]
    named = await facts.fingerprints(items, scope)
    return {
        "limit": limit,
        "named": {str(item): value for item, value in named.items()},
        "tree": await facts.tree_fingerprints(paths, scope),
        "history": read_files(list(map(str, paths)), scope),
        "code": CodeDigests.by_file(CodeTree(str(root)), scope, ()),
        "total": CodeDigests().total(CodeTree(str(root)), scope, ()),
        "copy": {str(path): read_file(path, scope) for path in paths},
    }

print(msgspec.json.encode(asyncio.run(main(Path(sys.argv[1])))).decode())
"""


def test_every_digest_is_that_of_the_previous_release(tmp_path):
    contents = SERVER_FILES | OTHER_FILES | {"empty": b"", "plain": SETTINGS, "accepted": SETTINGS}
    contents["accepted beside a CA"] = SETTINGS + OTHER_FILES["a root"]
    contents["accepted and too long to copy"] = SETTINGS + b"#" * 300_000
    contents["accepted and longer than the head"] = b"#" * 1_100_000 + b"\n" + SETTINGS
    contents["late certificate"] = b"\n" * 300_000 + SERVER_FILES["alone"]
    contents["large"] = SERVER_FILES["alone"]
    for name, content in contents.items():
        (tmp_path / f"{name}.sh").write_bytes(content)
    os.truncate(tmp_path / "large.sh", 2_000_001)
    for name, target in {"link": ".//alone.sh", "dangling": "nothing/", "loop": "loop"}.items():
        os.symlink(target, tmp_path / name)  # noqa: PTH211 (the target keeps its spelling)
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "directory").mkdir()

    def compute(environment):
        argv = [sys.executable, "-P", "-c", PRINT_DIGESTS, tmp_path]
        return json.loads(subprocess.check_output(argv, env=os.environ | environment, timeout=60))

    released = compute(release_environment(PREVIOUS_RELEASE))
    assert len(released["code"]) == len(contents)
    assert compute({"PYTHONPATH": str(ROOT)}) == released
