"""Tests of the compatibility rules for a rolling restart, during which agents run two different
configurations.
"""

import pytest

from agent.config.resolve.membership import rolling_restart_blockers
from tests.config.parsing import parsed


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ('name = "shop"', 'name = "shop"\ndead_after = "3s"', ""),
        ('name = "shop"', 'name = "shop"\npreset = "fast"', "first apply the shorter heartbeat_interval"),
        ('name = "shop"', 'name = "store"', "cluster.name can be changed only while"),
    ],
)
def test_rolling_restart_requires_compatible_heartbeat_and_cluster_name(old: str, new: str, why: str) -> None:
    (found,) = [*rolling_restart_blockers(parsed(), parsed((old, new)))] or [""]
    assert why in found
    assert bool(why) == bool(found)


def test_changing_all_addresses_of_node_requires_node_replacement() -> None:
    moved = [('"10.0.6.4"', '"10.0.6.9"'), ('"10.0.14.4"', '"10.0.14.9"')]
    (why,) = rolling_restart_blockers(parsed(), parsed(*moved))
    assert "run `kage node replace db-02`" in why
    new = parsed(*moved, ('name = "shop"', 'name = "shop"\nreplaced = ["db-02"]'))
    assert not [*rolling_restart_blockers(parsed(), new)]
    assert new.cluster.voters_mark != parsed().cluster.voters_mark


def test_renaming_all_comm_paths_at_once_is_rejected() -> None:
    renamed = [(f"[comm_path.{path.name}]", f"[comm_path.new-{path.name}]") for path in parsed().paths]
    assert not [*rolling_restart_blockers(parsed(), parsed(renamed[0]))]
    (why,) = rolling_restart_blockers(parsed(), parsed(*renamed))
    assert "db-01 and db-02 would lose contact" in why


def test_changing_address_on_every_comm_path_is_rejected() -> None:
    crosswise = zip(parsed().paths, ("db-01", "db-02"), strict=True)
    moved = [(f'"{path.addresses[node]}"', f'"{path.addresses[node]}0"') for path, node in crosswise]
    (why,) = rolling_restart_blockers(parsed(), parsed(*moved))
    assert "Change one comm path at a time" in why
