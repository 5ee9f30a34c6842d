"""Tests which links a comparison finds, and how they move the entries of `uses`."""

import random
import subprocess
from pathlib import Path

import pytest

from agent.api.reports.readiness_checks import CheckId
from agent.readiness.comparison import links
from agent.readiness.comparison.links import DeployedLink, compare_links, find_deployment, find_named_paths
from agent.readiness.comparison.scope import Scope


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(links, "_TEMPORARY", (f"{tmp_path}/tmp/",))
    for release in ("releases/1", "releases/2", "app-1.9", "app-1.10", "blue", "green", "other", "tmp/x"):
        (tmp_path / release / "public").mkdir(parents=True)
        (tmp_path / release / "app.py").touch()
    (tmp_path / "current").symlink_to("releases/2")
    return tmp_path


def write(root: Path, name: str, text: str) -> list[Path]:
    (root / name).write_text(text.replace("ROOT", str(root)))
    return [root / name]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.service", "[Service]\nWorkingDirectory=-ROOT/current\nExecStart=/usr/bin/python3 -m app"),
        ("a.service", "[Service]\nExecStart=-ROOT/current/app.py --port 80"),
        ("a.service", "[Service]\nWorkingDirectory=ROOT\nExecStart=/usr/bin/python3 current/app.py"),
        ("a.service", '[Service]\r\nEnvironment="PYTHONPATH=/usr/lib:ROOT/current"\r\n'),
        ("a@.service", "[Service]\nWorkingDirectory=ROOT/%i"),
        ("nginx.conf", "server {\n  root ROOT/current/public;\n}"),
        ("apache.conf", 'DocumentRoot "ROOT/current/public/"'),
    ],
)
def test_named_link_moves_the_entries_of_an_earlier_release(root: Path, name: str, text: str) -> None:
    uses = [root / "releases/1/app.py", root / "other/app.py"]
    found = find_deployment(write(root, name, text), uses, Scope(), ["current"])
    assert found.links == [DeployedLink(f"{root}/current", "releases/2", is_required=True)]
    assert found.translate(uses) == [root / "releases/2/app.py", root / "other/app.py"]


def test_each_link_of_a_chain_is_found_again_after_a_change(root: Path) -> None:
    (root / "www").symlink_to("current/public")
    files, uses = write(root, "site.conf", "root ROOT/www;"), [root / "releases/2/public/index.php"]
    found = find_deployment(files, uses, Scope())
    assert ([link.target for link in found.links], found.successors) == (["releases/2", "current/public"], {})
    (root / "current").unlink()
    (root / "current").symlink_to("releases/1")
    assert find_deployment(files, uses, Scope()).translate(uses) == [root / "releases/1/public/index.php"]


@pytest.mark.parametrize(
    ("target", "entry", "expected"),
    [("app-1.10", "app-1.9/**", "app-1.10/**"), ("green", "blue/app.py", "green/app.py")],
)
def test_release_beside_the_link_is_superseded(root: Path, target: str, entry: str, expected: str) -> None:
    (root / "live").symlink_to(target)
    found = find_deployment(write(root, "a.conf", "dir = ROOT/live"), [root / entry], Scope())
    assert found.successors == {root / entry: root / expected}


def test_release_that_a_setting_still_names_is_not_superseded(root: Path) -> None:
    files = write(root, "a.conf", "new = ROOT/current\nold = ROOT/releases/1/public")
    found = find_deployment(files, [root / "releases/1/app.py"], Scope())
    assert ([link.is_required for link in found.links], found.successors) == ([False], {})


def test_irrelevant_links_are_ignored(root: Path) -> None:
    for name, target in {
        "logs": "/var/log",
        "python": "/usr/bin",
        "scratch": "tmp/x",
        "loop": "loop",
    }.items():
        (root / name).symlink_to(target)
    text = "ROOT/logs ROOT/python ROOT/scratch ROOT/loop /bin/sh /var/run/x\n # ROOT/current\nhttp://hROOT/current"
    assert find_deployment(write(root, "a.conf", f"{text} /{'x' * 300}"), [], Scope()).links == []
    files = write(root, "b.conf", "ROOT/current")
    for scope in (Scope([root / "current"]), Scope([root / "releases"]), Scope(moving=[root])):
        assert find_deployment(files, [], scope).links == []
    assert len(find_deployment(files, [], Scope(moving=[root / "releases"])).links) == 1


def test_other_or_missing_link_is_a_finding_whose_command_repairs_it(root: Path) -> None:
    assert compare_links([DeployedLink(f"{root}/current", f"{root}/releases/2/", True)], "a", "b") == []
    theirs = [DeployedLink(f"{root}/current", "releases/1", True), DeployedLink(f"{root}/a b", "blue", True)]
    findings = compare_links(theirs, "a", "b")
    assert [finding.code for finding in findings] == [CheckId.CODE_DIFFERS, CheckId.LINK_DIFFERS]
    for finding in findings:
        subprocess.run(["sh", "-c", finding.remedy.split("`")[1]], check=True)
    assert compare_links(theirs, "a", "b") == []


def test_path_is_found_at_the_end_of_large_settings_with_many_paths(root: Path) -> None:
    text = "".join(f"root /srv/site{number};{' ' * 700}\n" for number in range(3_100))
    assert list(find_named_paths(write(root, "sites.conf", text))) == [
        Path(f"/srv/site{number}") for number in range(3_100)
    ]


def test_random_settings_yield_only_absolute_paths(tmp_path: Path) -> None:
    generator = random.Random(1)
    pieces = [b"/", b"..", b"a", b"\n", b" ", b"\xff", b"#", b"%i", b"WorkingDirectory=", b"ExecStart=", b"-"]
    found = list[Path]()
    for _ in range(200):
        file = tmp_path / generator.choice(["a.service", "a.conf"])
        file.write_bytes(b"".join(generator.choices(pieces, k=40)))
        found += find_named_paths([file], ["x"])
        find_deployment([file], [], Scope())
    assert found
    assert all(path.is_absolute() for path in found)


@pytest.mark.parametrize(("target", "count"), [("../private/acme/notes", 0), ("../private/acme/v2", 1)])
def test_link_to_the_state_of_a_dynamic_user_is_left_to_systemd(root: Path, target: str, count: int) -> None:
    (parent := root / "var/lib/acme").mkdir(parents=True)
    (parent / target).resolve().mkdir(parents=True)
    (parent / "notes").symlink_to(target)
    files = write(root, "a.service", "[Service]\nWorkingDirectory=ROOT/var/lib/acme/notes")
    assert len(find_deployment(files, [], Scope()).links) == count
