"""The extra `mock`, and the error without it."""

import tomllib
from importlib import metadata
from pathlib import Path

import pytest

from agent.mock.aws.extra import MOTO_VERSION, require_extra
from agent.mock.errors import MockError

ROOT = Path(__file__).parents[2]


def test_extra_pins_the_locked_moto_and_the_packages_omit_it() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert f"moto=={MOTO_VERSION}" in project["optional-dependencies"]["mock"]
    assert f"\nmoto=={MOTO_VERSION} " in (ROOT / "requirements/aws.lock").read_text()
    assert "moto" not in (ROOT / "requirements/runtime.lock").read_text()  # The .deb and RPM contain these.
    require_extra()


def test_missing_extra_is_explained_for_pip_and_for_the_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(package: str) -> str:
        raise metadata.PackageNotFoundError(package)

    monkeypatch.setattr(metadata, "version", missing)
    with pytest.raises(
        MockError, match=r"moto is not installed.*pip install '\.\[mock\]'.*\.deb and the RPM"
    ):
        require_extra()


def test_another_version_of_moto_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metadata, "version", lambda _package: "5.1.0")
    with pytest.raises(MockError, match=f"needs moto {MOTO_VERSION}, but 5.1.0 is installed"):
        require_extra()
