"""Snapshots of moto's state, from which the fake AWS server serves stale reads."""

import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from moto.core.models import DEFAULT_ACCOUNT_ID
from moto.ec2.models import ec2_backends
from moto.elbv2.models import elbv2_backends
from moto.route53.models import route53_backends

SERVICES: dict[str, Any] = {
    "ec2": ec2_backends,
    "elasticloadbalancing": elbv2_backends,
    "route53": route53_backends,
}


class StateSnapshot:
    """A snapshot of the EC2, ELBv2 and Route 53 state. Taking or restoring it takes about a millisecond."""

    def __init__(self) -> None:
        self._pickled = pickle.dumps(
            {name: dict(backends[DEFAULT_ACCOUNT_ID]) for name, backends in SERVICES.items()}
        )

    @contextmanager
    def activated(self) -> Iterator[None]:
        """Replace moto's current state with this snapshot for the duration of the `with` block."""
        current = {name: dict(backends[DEFAULT_ACCOUNT_ID]) for name, backends in SERVICES.items()}
        _replace_state(pickle.loads(self._pickled))
        try:
            yield
        finally:
            _replace_state(current)


def _replace_state(state: dict[str, dict[str, Any]]) -> None:
    for name, regions in state.items():
        backends = SERVICES[name][DEFAULT_ACCOUNT_ID]
        backends.clear()
        backends.update(regions)
