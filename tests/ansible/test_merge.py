"""Tests the three-way merge with which the role keeps changes that were made elsewhere."""

import random
import runpy

import pytest

from tests.ansible.controller import COLLECTION

pytestmark = pytest.mark.quick
merge = runpy.run_path(str(COLLECTION / "plugins/module_utils/merge.py"))["merge"]
BASE = "[a]\nx = 1\n[b]\ny = 1\n"


@pytest.mark.parametrize(
    ("ours", "theirs", "merged"),
    [
        (BASE.replace("x = 1", "x = 2"), BASE + "z = 1\n", "[a]\nx = 2\n[b]\ny = 1\nz = 1\n"),
        (BASE.replace("y = 1", "y = 2"), BASE + "z = 1\n", "[a]\nx = 1\n[b]\ny = 2\nz = 1\n"),
        (BASE.replace("x = 1", "x = 2"), BASE.replace("x = 1", "x = 3"), None),
        ("[a]\nx = 1\n", BASE + "z = 1\n", None),  # The key would move to the table a.
        (BASE + "[c]\n", BASE + "z = 1\n", BASE + "z = 1\n[c]\n"),
        (BASE.replace("y = 1", "[c]"), BASE + "z = 1\n", None),
    ],
)
def test_edits_are_combined_unless_a_key_could_change_its_table(ours, theirs, merged):
    assert merge(BASE, ours, theirs) == merge(BASE, theirs, ours) == merged


@pytest.mark.parametrize(("value", "is_adopted"), [("1  # Tuned.", True), ("2", False)])
def test_key_that_both_texts_add_is_adopted_or_a_conflict(value, is_adopted):
    ours = BASE.replace("y = 1", f"z = {value}\ny = 1")
    assert merge(BASE, ours, BASE + "z = 1\n") == (ours if is_adopted else None)


def test_table_that_both_texts_add_is_a_conflict():
    assert merge(BASE, "[c]\nx = 1\n" + BASE, BASE + "[c]\ny = 1\n") is None


def test_line_endings_are_no_edit():
    tuned = BASE.replace("x = 1", "x = 2")
    assert merge(BASE, BASE.replace("\n", "\r\n"), tuned) == tuned


@pytest.mark.parametrize("seed", range(50))
def test_merge_has_the_changed_values_of_both_texts(seed):
    changers = random.Random(seed).choices(["ours", "theirs", "both", "none"], k=12)

    def render(*authors):
        return "".join(f"key{index} = {int(changer in authors)}\n" for index, changer in enumerate(changers))

    merged = merge(render(), render("ours", "both"), render("theirs", "both"))
    assert merged == render("ours", "theirs", "both")
