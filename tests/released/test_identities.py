"""Tests that digests and derived names equal those of the releases, even if Python classes are renamed."""

from dataclasses import fields, replace
from typing import Any

import pytest

from agent.config.resolve.membership import arbiter_identity
from agent.config.schema.arbiter import KINDS
from agent.pools.health_policies import PolicySubject
from tests.released.checkout import LATER_RELEASES, recorded
from tests.released.plain import missing
from tests.released.recorders.identities import identities
from tests.released.samples import filled


@pytest.mark.parametrize("commit", LATER_RELEASES)
def test_identities_equal_recorded_values(commit: str) -> None:
    """A different voter identity disables failover between this version and the release."""
    assert missing(identities(), recorded(commit, "identities.json")) == []


@pytest.mark.parametrize("commit", LATER_RELEASES)
def test_identities_do_not_depend_on_class_names(commit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for cls in (*KINDS.values(), PolicySubject):
        monkeypatch.setattr(cls, "__repr__", lambda _self: "Renamed()")
    assert missing(identities(), recorded(commit, "identities.json")) == []


@pytest.mark.parametrize("kind", KINDS.values())
def test_arbiter_identity_depends_on_every_parameter(kind: Any) -> None:
    """A new parameter that locates the records must enter the identity, but only when it is set."""
    arbiter = filled(kind)
    for field in fields(kind):
        assert arbiter_identity(replace(arbiter, **{field.name: "other"}), None) != arbiter_identity(
            arbiter, None
        )
