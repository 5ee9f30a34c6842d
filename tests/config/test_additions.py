"""Tests that keys and values which the previous release cannot read are recognized in a file."""

from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from agent.config.additions import find_additions
from recovery_kits.generic.kit import GenericKit


def test_new_key_and_value_of_kit_are_found_also_in_override_of_pool_resource():
    @dataclass(frozen=True, kw_only=True)
    class Parameters(GenericKit.Parameters):
        colour: Annotated[str, Meta(extra={"since": 8})] = ""
        shape: Annotated[str, Meta(extra={"values_since": {"round": 9}})] = ""

    kits = {"custom": type("CustomKit", (GenericKit,), {"kind": "custom", "Parameters": Parameters})}
    resources = {
        "own": {"kit": "custom", "shape": "round", "node": {"a": {"colour": "red", "shape": "square"}}},
        "app": {"kit": "other", "colour": "red"},
    }
    assert find_additions({"pool": {"web": {"resource": resources}}}, kits) == {
        'shape = "round"': 9,
        "pool.web.resource.own.node.a.colour": 8,
    }
