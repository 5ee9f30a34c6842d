"""Test that the example kit in docs/how-to/write-a-kit.md works as documented when installed as a separate
package.
"""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.docs.site import ROOT
from tests.support.capabilities import NOT_A_NODE, needs

PAGE = ROOT / "docs/how-to/write-a-kit.md"


def install(package: Path, to: Path) -> None:
    """Write the package's `.dist-info` directory with its entry points into `to`, as pip would."""
    project = tomllib.loads((package / "pyproject.toml").read_text())["project"]
    ((group, points),) = project["entry-points"].items()
    installed = to / f"{project['name'].replace('-', '_')}-{project['version']}.dist-info"
    installed.mkdir()
    head = f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {project['version']}\n"
    (installed / "METADATA").write_text(head)
    lines = [f"{name} = {value}\n" for name, value in points.items()]
    (installed / "entry_points.txt").write_text(f"[{group}]\n{''.join(lines)}")


@needs(NOT_A_NODE)
def test_generated_kit_matches_page_passes_contract_tests_and_runs_actions(tmp_path: Path) -> None:
    def kage(*words: str) -> tuple[int, str]:
        environment = {
            **os.environ,
            "PYTHONPATH": f"{tmp_path}:{tmp_path}/symlink:{ROOT}",
            "KAGE_SOCKET": f"{tmp_path}/none",
        }
        command = [sys.executable, "-m", "agent.cli.main", "kit", *words]
        done = subprocess.run(
            command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
        )
        return done.returncode, done.stdout + done.stderr

    def attempt(action: str) -> tuple[int, str]:
        return kage("try", "cluster.toml", "current", action)

    made = tmp_path / "symlink"
    code, said = kage("new", "symlink")
    assert code == 0
    assert said.endswith(f"/opt/kagemusha/bin/python -m pip install --no-deps {made}\n")
    introduction = PAGE.read_text().partition("## Implement the actions")[0]
    assert re.findall(r"```python\n(.*?)```", introduction, re.DOTALL) == [
        (made / "symlink_kit/__init__.py").read_text()
    ]
    tested = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"],
        cwd=made,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert " passed" in tested.stdout, tested.stdout
    assert tested.returncode == 0

    install(made, tmp_path)
    (shown_file,) = re.findall(r"```toml\n(.*?)```", PAGE.read_text(), re.DOTALL)
    (tmp_path / "cluster.toml").write_text(shown_file.replace("/srv/", f"{tmp_path}/"))
    shown = kage("show", "symlink")[1]
    assert "The path that the link points to." in shown
    assert 'kit = "symlink"' in shown
    assert kage("new", "symlink") == (
        1,
        'kage: a kit named "symlink" already exists\n  hint: kage kit show symlink\n',
    )
    assert attempt("quick-check")[0] == 1
    for _ in range(2):
        assert attempt("restore") == (0, "restore: ok\n")
    assert (tmp_path / "current").readlink() == Path("/usr")
    assert attempt("quick-check")[0] == 0
    for _ in range(2):
        assert attempt("remove") == (0, "remove: ok\n")
    assert not (tmp_path / "current").is_symlink()
    (tmp_path / "current").write_text("somebody's")
    assert attempt("restore")[0] == 1
    assert (tmp_path / "current").read_text() == "somebody's"
