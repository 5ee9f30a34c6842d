"""Tests what the agent learns from a running unit, and that a standby needs no more than that."""

import mmap
import os
import re
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.readiness.comparison import fingerprint
from agent.readiness.comparison.scope import Scope
from agent.readiness.essentials import exemptions, holdings, learning, logins, observations
from agent.readiness.essentials.faults import Permissions
from agent.readiness.essentials.learning import Learned
from recovery_kits.contract import Same
from tests.readiness.test_used_paths import UNIT, Pair
from tests.support.waiting import on_loop

PAM = {
    "pam.d/ftp": "@include common\nauth substack stack",
    "pam.d/common": "auth required pam_unix.so",
    "pam.d/stack": "auth required pam_env.so",
    "pam.d/other": "auth required pam_deny.so",
    "pam.d/sshd": "unrelated",
    "shells": "/bin/sh\n/usr/sbin/nologin\n/usr/bin/screen",
    "passwd": "root:x:0:0::/:/bin/sh\nann:x:1:1::/:/usr/sbin/nologin\nbin:x:2:2::/:/bin/false",
}


@pytest.fixture
def pair(tmp_path, monkeypatch):
    monkeypatch.setattr(observations, "_SCRATCH", re.compile(r"/cache/"))  # The files lie in /tmp.
    monkeypatch.setattr(learning, "_ON_EVERY_HOST", re.compile(r"/dev/.*"))
    hosts = Pair(tmp_path)
    monkeypatch.setattr(logins, "PAM_DIRECTORY", hosts.root / "pam.d")
    monkeypatch.setattr(logins, "SHELLS", hosts.root / "shells")
    monkeypatch.setattr(logins, "PASSWD", hosts.root / "passwd")
    return hosts


def inspect(arguments="", *, started_at=None):
    """Inspect this process, as if a unit had started it after the creation of the test's files."""
    start = f"{{ path=/bin/sh ; argv[]=/bin/sh {arguments} ; ignore_errors=no ; pid=0 }}"
    properties = defaultdict(str, ExecStart=start)
    held = holdings.find_holdings(properties, [os.getpid()])
    kept = [path for path in held.kept if "/tree/" in path]  # pytest has files of its own.
    held = held._replace(kept=kept, started_at=started_at or time.time() + 1)
    return learning.inspect_unit(UNIT, properties, [os.getpid()], held)


def test_open_and_mapped_inputs_are_learned_but_no_state_cache_or_output(pair):
    pair.owner.write("in/table in/model in/closed in/app.log cache/page state/journal state/blocks/1")
    tree = pair.owner.tree
    with ExitStack() as stack:
        for name in ("in/table", "in/app.log", "cache/page", "state/blocks/1"):
            stack.enter_context((tree / name).open())
        stack.enter_context((tree / "state/journal").open("a"))
        with (tree / "in/model").open() as file:
            stack.enter_context(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))
        found = inspect()
        assert [path for path in found.opened if "/tree/" in path] == [f"{tree}/in/model", f"{tree}/in/table"]
        assert [path for path in found.mapped if "/tree/" in path] == [f"{tree}/in/model"]
        assert [path for path in inspect(started_at=1.0).opened if "/tree/" in path] == []


def test_existing_paths_of_the_command_line_are_learned(pair):
    pair.owner.write("a/pid b/socket c/file")
    tree = pair.owner.tree
    found = inspect(
        f"--pid={tree}/a/pid -b unix://{tree}/b/socket -C{tree}/c /dev/null /api/health h:{tree}/x"
    )
    assert found.arguments == [f"{tree}/a/pid", f"{tree}/b/socket", f"{tree}/c/"]


@on_loop
async def test_open_file_only_has_to_exist(pair):
    pair.owner.write("in/table")
    pair.user = "root"
    pair.learned = Learned(opened=[f"{pair.root}/in/table", f"{pair.root}/in/deleted"])
    assert await pair.list_checks() == ["used-file"]
    pair.standby.write("in/table", "")
    assert await pair.list_checks() == []


@on_loop
async def test_download_is_not_needed_without_replicated_data(pair, monkeypatch):
    monkeypatch.setattr(exemptions, "CONTENT", (f"{pair.root}/www/",))
    pair.owner.write("www/film")
    pair.learned = Learned(opened=[f"{pair.root}/www/film"])
    assert await pair.list_checks() == []
    assert await pair.list_checks(scope=Scope(moving=[pair.root / "data"])) == ["used-file"]
    pair.learned = Learned(opened=pair.learned.opened, mapped=pair.learned.opened)
    assert await pair.list_checks() == ["used-file"]


@pytest.mark.parametrize("argument", ["run/shop/shop.pid", "run/shop/"])
@pytest.mark.parametrize(("is_creatable", "expected"), [(False, ["used-directory"]), (True, [])])
@on_loop
async def test_directory_of_an_argument_is_needed_unless_the_unit_could_create_it(
    pair, monkeypatch, argument, is_creatable, expected
):
    monkeypatch.setattr(Permissions, "may_create", lambda *_: is_creatable)
    pair.owner.write("run/shop/shop.pid")
    pair.learned = Learned(arguments={UNIT: [f"{pair.root}/{argument}"]})
    assert await pair.list_checks() == expected
    pair.standby.write("run/shop/other")
    assert await pair.list_checks() == []


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("pam.d/ftp", "@include common", ["settings-differ"]),
        ("pam.d/common", "", ["settings-differ"]),
        ("pam.d/stack", "auth required pam_deny.so", ["settings-differ"]),
        ("pam.d/other", "garbage", ["settings-differ"]),
        ("pam.d/common", None, ["used-file"]),
        ("shells", None, ["used-file"]),
        ("shells", "/bin/sh", ["settings-differ"]),
        ("shells", "/bin/sh\n/usr/sbin/nologin\n/bin/false", ["settings-differ"]),
        ("shells", "/usr/bin/tmux\n/usr/sbin/nologin\n/bin/sh", []),
        ("pam.d/common", "# A comment.\n\nauth\trequired  pam_unix.so\n", []),
        ("pam.d/sshd", "another", []),
    ],
)
@on_loop
async def test_files_of_a_login_are_compared_by_their_meaning(pair, name, content, expected):
    for host in (pair.owner, pair.standby):
        for file, text in PAM.items():
            host.write(file, text)
    with pair.on(pair.owner):
        pair.learned = Learned(logins=logins.describe_logins(["ftp"], []))
    (pair.standby.tree / name).unlink()
    if content is not None:
        pair.standby.write(name, content)
    assert await pair.list_checks() == expected
    assert await pair.list_checks(scope=Scope([pair.root / name])) == []


def test_pam_file_is_found_by_a_setting_and_libpam_alone_requires_nothing(pair):
    for file, text in (PAM | {"app.conf": "pam_service_name=ftp"}).items():
        pair.owner.write(file, text)
    with pair.on(pair.owner):
        assert logins.describe_logins(["postgres"], []).digests == {}
        for file in ("app.conf", "pam.d/ftp"):
            found = logins.describe_logins(["server"], [pair.root / file]).digests
            assert {Path(path).name for path in found} == {"ftp", "common", "stack", "other", "shells"}


def test_pam_stacks_are_followed_to_any_depth(pair):
    stacks = {"ftp": "substack a", "a": "substack b", "b": "include c", "c": "substack d", "d": "substack a"}
    for name, rule in stacks.items():
        pair.owner.write(f"pam.d/{name}", f"auth {rule}")
    with pair.on(pair.owner):
        assert {Path(path).name for path in logins.describe_logins(["ftp"], []).digests} == set(stacks)


def test_unit_has_pam_names_only_if_it_has_loaded_libpam(monkeypatch):
    maps = {1: "/usr/lib/libpam.so.0.85.1", 2: "/usr/lib/libc.so.6"}
    monkeypatch.setattr(logins.procfs, "read_mappings", lambda pid: [Mock(target=maps[pid])])
    monkeypatch.setattr(logins.procfs, "read_name", lambda pid: f"program{pid}")
    assert logins.find_pam_names("ftp@a.service", [1, 2]) == ["ftp", "program1"]
    assert logins.find_pam_names("ftp.service", [2]) == []


@pytest.mark.parametrize(
    ("is_allocated", "expected"), [(True, ["absent"] * 2), (False, ["uid 62000", "gid 62000"])]
)
@on_loop
async def test_dynamic_account_is_not_required_but_a_static_one_with_its_id_is(
    tmp_path, monkeypatch, is_allocated, expected
):
    monkeypatch.setattr(fingerprint, "_ALLOCATED_IDS", tmp_path)
    monkeypatch.setattr(fingerprint.pwd, "getpwnam", lambda _name: Mock(pw_uid=62_000))
    monkeypatch.setattr(fingerprint.grp, "getgrnam", lambda _name: Mock(gr_gid=62_000))
    (tmp_path / ("62000" if is_allocated else "62001")).touch()
    found = await fingerprint.HostFacts(Mock()).fingerprints([Same("user", "notes"), Same("group", "notes")])
    assert list(found.values()) == expected
