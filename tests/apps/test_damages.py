"""Tests the choice of damages, and how the output of `kage ready` is matched with them."""

import pytest

from tests.apps.damages import Damage, altered, choose

CANDIDATES = {
    "setting": [Damage("remove", f"/etc/app/{number}") for number in range(50)],
    "code": [Damage("empty", f"/usr/lib/app/{number}") for number in range(500)],
    "host": [Damage("full", "/")],
}


def test_choice_depends_on_the_seed_but_not_on_the_order_of_the_candidates() -> None:
    reordered = {group: damages[::-1] for group, damages in CANDIDATES.items()}
    assert choose(CANDIDATES, "1", 10) == choose(reordered, "1", 10) != choose(CANDIDATES, "2", 10)


def test_choice_favours_settings_and_continues_without_an_exhausted_group() -> None:
    assert [damage.kind for damage in choose(CANDIDATES, "1", 5)].count("remove") == 3
    assert len(set(choose(CANDIDATES, "1", 1_000))) == 551


@pytest.mark.parametrize(
    ("damage", "line", "is_named"),
    [
        ("remove:/etc/app/app.conf", "the file /etc/app/app.conf differs", True),
        ("remove:/etc/app/app.conf", "restore /etc/app/app.conf.", True),
        ("remove:/etc/app/app.conf", "the file /etc/app/app.conf.d/extra differs", False),
        ("remove:/var/log/app", "/var/log/app/old is missing", False),
        ("empty:/usr/lib/app.so", "/lib/app.so differs", True),
        ("occupy:80", "port 8080 is in use", False),
        ("full:/", "the file /etc/app differs", False),
        ("full:/", "disk: /var is nearly full", True),
    ],
)
def test_line_names_a_damage_only_with_its_whole_target(damage: str, line: str, *, is_named: bool) -> None:
    assert Damage.parse(damage).is_named_in(line) == is_named


def test_alteration_changes_a_setting_and_no_comment() -> None:
    results = {altered(b"# port 1\nport 80;\n  ; note\nuser app\n", str(seed)) for seed in range(20)}
    assert results == {
        b"# port 1\nport 87;\n  ; note\nuser app\n",
        b"# port 1\nport 80;\n  ; note\nuser ap7\n",
    }
