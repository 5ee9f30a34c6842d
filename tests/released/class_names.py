"""Maps a renamed class to the name under which the releases recorded it."""

from __future__ import annotations

import json
import sys
from functools import cache
from pathlib import Path


@cache
def released_name(cls: type) -> str:
    """Return the former name of a class if its module still resolves that name, else its current name."""
    module = sys.modules[cls.__module__]
    former = (
        name for name in _released_classes() if name != cls.__name__ and getattr(module, name, None) is cls
    )
    return next(former, cls.__name__)


@cache
def _released_classes() -> list[str]:
    recordings = (json.loads(path.read_text()) for path in Path(__file__).parent.glob("*/modules.json"))
    return sorted(
        {name for modules in recordings for module in modules.values() for name in module["classes"]}
    )
