"""Fixtures for the tests of the fine bitmap."""

import pytest

from tests.kits.mirror.fine.fake_host import FakeHost, FakeMd


@pytest.fixture
def host(tmp_path, monkeypatch):
    return FakeHost(tmp_path, monkeypatch)


@pytest.fixture
def md(host, tmp_path):
    return FakeMd(host, tmp_path / "run")
