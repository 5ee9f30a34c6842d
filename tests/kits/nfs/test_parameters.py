"""Tests of parsing and validating the parameters of the `nfs` kit."""

from pathlib import Path

import pytest

from agent.config.errors import BadParameter
from recovery_kits.nfs import NfsParameters

STATE = Path("/mnt/DIR1/state")


def test_exports_line_yields_one_export_per_client() -> None:
    (one, two, three) = NfsParameters(
        exports=("/mnt/a 10.0.1.7(rw,fsid=3) fd00::/64(ro,fsid=3)", "/mnt/b *"), state=STATE
    ).each_export()
    assert one.argument == "10.0.1.7/32:/mnt/a"  # A bare address would be looked up in DNS.
    assert one.options == "rw,fsid=3,no_subtree_check"
    assert two.argument == "[fd00::]/64:/mnt/a"
    assert three.argument == "*:/mnt/b"


def test_fsid_does_not_depend_on_other_exports() -> None:
    first = NfsParameters(exports=("/mnt/a *", "/mnt/b *"), state=STATE).each_export()
    other = NfsParameters(exports=("/mnt/b 10.0.0.0/8(ro)", "/mnt/c *"), state=STATE).each_export()
    assert first[1].fsid == other[0].fsid
    assert len({each.fsid for each in first + other}) == 3


@pytest.mark.parametrize(
    ("exports", "message"),
    [
        (("",), "must start with an absolute, normalized"),
        (("mnt/a *",), "must start with an absolute, normalized"),
        (("/ *",), "must start with an absolute, normalized"),
        (("/mnt/../etc *",), "must start with an absolute, normalized"),
        (("/mnt/a",), "/mnt/a has no clients"),
        (("/mnt/a *(rw",), "expected a network and its options"),
        (("/mnt/a (rw)",), "expected a network and its options"),
        (("/mnt/a app-01(rw)",), '"app-01(rw)": expected an IP address or a network'),
        (("/mnt/a 10.0.1.0/16(rw)",), "without host bits"),
        (("/mnt/a *(rw,async)",), "can lose acknowledged writes"),
        (("/mnt/a * *(ro)",), "exported to * twice"),
        (("/mnt/a *(fsid=1)", "/mnt/b *(fsid=1)"), "have the same fsid"),
        (("/mnt/a *(fsid=1) 10.0.0.0/8(fsid=2)",), "two different fsids"),
    ],
)
def test_invalid_export_is_rejected_with_reason(exports: tuple[str, ...], message: str) -> None:
    with pytest.raises(BadParameter) as refused:
        NfsParameters(exports=exports, state=STATE)
    assert refused.value.key == "exports"
    assert message in refused.value.message


@pytest.mark.parametrize(
    ("key", "changes"),
    [
        ("lease", {"lease_ms": 15_500}),
        ("grace", {"grace_ms": 20_500}),
        ("grace", {"lease_ms": 91_000}),
        ("state", {"state": Path("/mnt/../state")}),
        ("state", {"state": Path("/")}),
    ],
)
def test_invalid_lease_grace_or_state_is_rejected(key: str, changes: dict[str, int]) -> None:
    with pytest.raises(BadParameter) as refused:
        NfsParameters(**{"exports": ("/mnt/a *",), "state": STATE, **changes})  # type: ignore[arg-type]
    assert refused.value.key == key
