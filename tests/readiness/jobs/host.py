"""A fake host with cron tables, scripts and systemd units, for the search for jobs."""

import asyncio
from pathlib import Path

import pytest

from agent.api.requests.hosts import UnguardedJob
from agent.config.load import parse
from agent.config.model import Config
from agent.guided.hosts import system
from agent.readiness.jobs import schedules
from agent.readiness.jobs.finder import JobFinder
from agent.readiness.jobs.trace import Subject
from agent.system.processes import procfs
from recovery_kits.registry import kits

DATA = "/srv/www/shop"
CONFIG = """
[cluster]
name = "shop"
quorum = "none"
key_file = "/etc/kagemusha/cluster.key"
[comm_path.eni-0]
priority = 1
a = "10.0.1.4"
b = "10.0.2.4"
[hierarchy.shop]
nodes = {nodes}
uses = ["/var/www/code/index.html"]
{more}
[hierarchy.shop.resource.files]
kit = "filesystem"
device = "LABEL=shop"
mount_point = "/srv/www/shop"
[hierarchy.shop.resource.web]
kit = "systemd"
unit = "web.service"
depends_on = ["files"]
"""


def make_config(nodes: str = '["a", "b"]', more: str = "") -> Config:
    return parse(CONFIG.format(nodes=nodes, more=more), Path("cluster.toml"), kits())


class JobHost:
    """Replaces this host's cron files, units, packages and processes."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.units = {"web.service": {"User": "app", "WorkingDirectory": "/"}}
        (root / "run/systemd/system").mkdir(parents=True)
        monkeypatch.setattr(schedules, "ROOT", root)
        monkeypatch.setattr(system, "run", self._run)
        monkeypatch.setattr(procfs, "list_pids", list)

    def _run(self, program: str, *arguments: str) -> str:
        if program != "systemctl":
            return ""
        patterns = arguments[arguments.index("--") + 1 :]
        shown = (name for name in self.units if any(map(Path(name).match, patterns)))
        return "\n".join(
            "".join(f"{key}={value}\n" for key, value in {"Id": name, **self.units[name]}.items())
            for name in shown
        )

    def write(self, name: str, text: str) -> Path:
        """Write an executable file, in whose text DATA and ROOT stand for those directories."""
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text.replace("DATA", DATA).replace("ROOT", str(self.root)))
        path.chmod(0o755)
        return path

    def find(self, *accepted: Path, data: str = DATA) -> list[UnguardedJob]:
        subject = Subject(
            name="shop", directories=[data], mount_points=[data], units=["web.service", "own.timer"]
        )
        return asyncio.run(JobFinder(system.run_async).find_unguarded(subject, accepted))


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> JobHost:
    return JobHost(tmp_path, monkeypatch)
