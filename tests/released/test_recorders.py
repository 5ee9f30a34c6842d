"""Tests that the current code can be recorded, so that the recorders work when it is released."""

from pathlib import Path

import pytest

from tests.released.checkout import PREVIOUS_RELEASE, ROOT
from tests.released.record import HERE, RECORDERS, run_recorder
from tests.released.recorders import files, rpc


def file_names(folder: Path) -> set[Path]:
    """Return the files of a recording, without the copies of the examples, which may be renamed."""
    return {path.relative_to(folder) for path in folder.rglob("*") if path.suffix != ".toml"}


@pytest.mark.long
def test_current_code_is_recorded_completely(tmp_path: Path) -> None:
    failures = [
        f"tests/released/recorders/{name}.py cannot record the current code. Follow its message, or adapt "
        f"it to your change. To run it alone: python -m tests.released.recorders.{name} $(mktemp -d)\n"
        f"{done.stderr}"
        for name in RECORDERS
        if (done := run_recorder(name, ROOT, tmp_path)).returncode
    ]
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)
    assert file_names(HERE / PREVIOUS_RELEASE) - file_names(tmp_path) == set(), (
        "No recorder writes these files."
    )


def test_key_without_a_sample_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "keys", lambda: {"cluster.name", "cluster.colour"})
    with pytest.raises(SystemExit, match=r"tests/released/files.*: cluster\.colour$"):
        files.main(tmp_path)


def test_rpc_topic_without_a_format_is_reported() -> None:
    with pytest.raises(SystemExit, match='"colours request" to FORMATS'):
        rpc.encode_exchange("colours")
