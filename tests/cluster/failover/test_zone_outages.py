"""Tests that the service survives the loss of a zone while an AWS service is disturbed.

`python -m tests.bench zones` runs the whole matrix.
"""

import pytest

from tests.bench import zones

pytestmark = pytest.mark.cluster


@pytest.mark.long
def test_service_survives_zone_loss_with_disturbed_aws() -> None:
    cells = [
        ("standby", "first resolver is dead"),
        ("standby", "arbiter takes 3 s"),
        ("owner", "EC2 takes 3 s"),
    ]
    with zones.open_labs(len(cells)) as labs:
        # The measurement fails if a surviving node resets itself or the service stays down.
        *standby_lost, owner_lost = zones.measure(labs, cells)
    assert max(standby_lost) < zones.DEAD_AFTER_S / 2 < owner_lost
