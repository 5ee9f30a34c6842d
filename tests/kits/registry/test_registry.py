"""Tests of the kit registry: discovery with and without installation, and isolation of broken kits."""

import re
from importlib.metadata import EntryPoint
from pathlib import Path

import pytest

from recovery_kits import registry
from recovery_kits.ip import IpKit
from recovery_kits.registry import GROUP, KitRegistry, kits
from recovery_kits.testing import read_example

ROOT = Path(__file__).parents[3]


class NotAKit:
    """A class that a third-party entry point could name by mistake."""


class Nameless(IpKit):
    """A kit whose `kind` differs from the name of its entry point."""


def entry_point(name: str, value: str) -> EntryPoint:
    """Build an entry point in the group for recovery kits."""
    return EntryPoint(name, value, GROUP)


def test_built_in_kits_match_documentation() -> None:
    listed = re.findall(
        r"^\| \[`([a-z0-9-]+)`\]", (ROOT / "docs/how-to/choose-kits.md").read_text(), re.MULTILINE
    )
    assert sorted(listed) == sorted(registry.BUILT_IN)


@pytest.mark.parametrize("kind", registry.BUILT_IN)
def test_each_kit_loads_and_has_readme(kind: str) -> None:
    kit = kits()[kind]
    assert kit.kind == kind
    page = ROOT / "recovery_kits" / kind.replace("-", "_") / "README.md"
    assert page.read_text().startswith(f"# {kind}: ")


@pytest.mark.parametrize("kind", registry.BUILT_IN)
def test_each_kit_example_is_valid_configuration(kind: str) -> None:
    assert kind in {each.kit for each in read_example(kits()[kind]).resources.values()}


def test_broken_kit_is_logged_and_other_kits_load(caplog: pytest.LogCaptureFixture) -> None:
    found = KitRegistry(
        {
            "gone": entry_point("gone", "no_such_package:Kit"),
            "ip": entry_point("ip", "recovery_kits.ip:IpKit"),
            "odd": entry_point("odd", f"{__name__}:NotAKit"),
        }
    )
    assert "ip" in found
    assert "gone" not in found
    assert found.get("odd") is None
    assert list(found) == ["ip"]
    assert len(found) == 1
    assert "ModuleNotFoundError" in found.broken["gone"]
    assert "cannot load the kit gone" in caplog.text


@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        ("odd", "NotAKit", "not a subclass"),
        ("other", "Nameless", "has the kind 'ip'"),
        ("missing", "NoSuchName", "AttributeError"),
    ],
)
def test_registry_records_reason_for_broken_kit(kind: str, value: str, why: str) -> None:
    found = KitRegistry({kind: entry_point(kind, f"{__name__}:{value}")})
    with pytest.raises(KeyError):
        found[kind]
    assert why in found.broken[kind]


def test_listing_kits_does_not_import_them() -> None:
    assert "later" in list(KitRegistry({"later": entry_point("later", "no_such_package:Kit")}))


def test_entry_point_adds_kit_but_cannot_replace_built_in(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    brought = [entry_point("ip", "theirs:IpKit"), entry_point("extra", "recovery_kits.ip:IpKit")]
    monkeypatch.setattr(registry, "entry_points", lambda group: brought)
    found = kits.__wrapped__()
    assert found["ip"] is IpKit
    assert "extra" in list(found)
    assert "ignoring the kit ip from theirs:IpKit" in caplog.text


def test_mount_address_and_probe_kits_are_not_applications() -> None:
    others = [kind for kind in registry.BUILT_IN if not kits()[kind].is_application]
    assert others == ["filesystem", "ip", "lb-health", "link", "lvm", "track"]
