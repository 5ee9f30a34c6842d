"""The cause of a failed start with settings that have followed, in a virtual cluster."""

import asyncio
from pathlib import Path

import pytest

from agent.api.reports.evidence import Evidence
from agent.api.requests.files import Change
from agent.health.causes.cause_text import cause_sentence, statement_text
from agent.health.health import with_health
from agent.readiness.comparison.history import Verdict, read_files
from agent.readiness.comparison.scope import Scope
from agent.readiness.comparison.versions import Side
from agent.readiness.files import disk
from agent.readiness.follow.staging import Journal, describe_restore
from tests.health.diagnosis.test_diagnosis_cluster import (
    NO_SPACE,
    TYPO,
    WEB,
    Application,
    application,  # noqa: F401 (a fixture)
)
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

pytestmark = pytest.mark.slow

CONFIG = cluster_toml().replace("[hierarchy.app]\n", "[hierarchy.app]\nfollow = true\n") + WEB


def install_set(state_dir: Path, file: Path) -> str:
    """Let a new version of a file follow, and return the command that restores the previous one."""
    file.write_text("new")
    sources = {str(file): disk.read_content(file, Scope())}
    file.write_text("old")
    standby = Side(read_files(sources, Scope())[str(file)].digest)
    journal = Journal(state_dir, "app", Scope())
    journal.prepare("a", sources, {str(file): Verdict(Change.OWNER, Side(), standby)})
    journal.commit()
    staged = journal.complete()
    journal.finish()
    return describe_restore(staged)


@pytest.mark.parametrize("story", ["untried", "has run", "full disk"])
def test_failed_start_names_followed_settings_only_until_they_have_run(
    application: Application,  # noqa: F811
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    story: str,
) -> None:
    async def remove(kit: VirtualKit, original=VirtualKit.remove) -> None:
        await asyncio.sleep(0.02)  # Even for a stopped unit, systemctl outlasts the measurement of the disk.
        await original(kit)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(CONFIG)
        file = tmp_path / "web.conf"
        command = install_set(cluster["b"].state_dir, file)
        for node in "ba" if story == "has run" else ():
            assert (await cluster["a"].kage("switchover", "app", "--node", node, "--force")).code == 0
            await asyncio.sleep(3)
        application.line = NO_SPACE if story == "full disk" else TYPO
        application.free_mib = 6 if story == "full disk" else 500
        cluster["b"].broken.add("web")
        await cluster["a"].kage("switchover", "app", "--force")
        await cluster.until(lambda: cluster["a"].status().diagnoses and cluster.hosts_running("web") == ["a"])
        await asyncio.sleep(5)
        (entry,) = with_health(cluster["a"].status(), Evidence()).health.causes
        sentence = cause_sentence(entry)
        consequences = " ".join(map(statement_text, entry.consequences))
        assert ("never run there" in sentence and TYPO in sentence) == (story == "untried")
        assert (str(file) in consequences) == (story != "has run")
        assert (command in consequences) == (story == "full disk")
        restores = (entry.advice.command, entry.advice.node) == (f"{command} && kage recover web", "b")
        assert restores == (story == "untried")
        assert file.read_text() == "new"

    monkeypatch.setattr(VirtualKit, "remove", remove)
    simulate(scenario)
