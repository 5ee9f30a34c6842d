"""Tests that `kage protect` refuses to replicate data that an unguarded job names."""

# ruff: noqa: F811 (the fixture)
from agent.api.reports.run_record import RECORD_VARIABLE
from agent.api.requests.hosts import UnguardedJob
from tests.protect.test_protect_procedure import MIRRORED, site  # noqa: F401

TIMER = UnguardedJob(
    name="copy.timer",
    kind="timer",
    file="/etc/systemd/system/copy.timer",
    directories=["/srv/app"],
    guard="ConditionPathIsMountPoint=/srv/app",
    service="copy.service",
)


def write_job(site, directory):
    table = site.folder / "etc/cron.d/backup"
    table.parent.mkdir(parents=True)
    table.write_text(f"0 2 * * * app PASSWORD=hunter2 rsync -a --delete {directory}/ /nas\n")
    return table


def test_job_is_refused_until_it_has_the_printed_line_which_only_the_terminal_gets(site, monkeypatch):
    table = write_job(site, site.first)
    before = table.read_text()
    monkeypatch.setenv(RECORD_VARIABLE, str(record := site.folder / "record"))
    output = site.refuse(MIRRORED)
    assert f"{table}:1 on a" in output
    assert table.read_text() == before
    assert "findmnt" in record.read_text()
    assert "hunter2" not in record.read_text()
    (line,) = (line for line in output.splitlines() if "0 2 * * * app" in line)
    table.write_text(line)
    site.succeed(MIRRORED)


def test_accepted_job_is_left_alone_and_recorded(site):
    table = write_job(site, site.first)
    before = table.read_text()
    site.succeed(f"{MIRRORED} --accept {table}")
    assert site.agents.hierarchies["app"]["may_differ"] == [str(table)]
    assert table.read_text() == before


def test_job_that_only_the_standby_has_is_refused(site):
    site.agents.standby_jobs = [TIMER]
    output = site.refuse(MIRRORED)
    assert "copy.timer on b" in output
    assert f"`systemctl edit copy.service`, and add `{TIMER.guard}`" in output


def test_further_directory_is_refused_if_a_job_names_it(site):
    table = write_job(site, site.second)
    site.succeed(MIRRORED)
    assert str(table) in site.refuse("protect app --data SECOND")
