"""Tests which links to a `--data` directory a standby must have."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from agent.protect.standbys import compared


@pytest.mark.parametrize(("target", "is_listed"), [("../private/acme/notes", False), ("../disk/notes", True)])
def test_link_to_data_is_listed_unless_systemd_creates_it(tmp_path: Path, monkeypatch, target, is_listed):
    monkeypatch.setattr(compared, "discover_by_data", AsyncMock(return_value=[]))
    (link := tmp_path / "var/lib/acme/notes").parent.mkdir(parents=True)
    link.symlink_to(target)
    link.resolve().mkdir(parents=True)
    assert compared.data_entries([link], [link.resolve()]) == [str(link)] * is_listed
