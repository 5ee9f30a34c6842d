"""The report of `kage lab check`, and its text form."""

import time

import msgspec

from agent.core.text.durations import format_measured_ms


class Measurement(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one run of the write probe."""

    outage_ms: int | None  # The longest time between two acknowledged writes, or None if they did not resume.
    writes: int
    lost_writes: int


class StepReport(msgspec.Struct, kw_only=True):
    """The result of one step. A measurement is None if it is missing."""

    name: str  # "switchover" | "forced-stop" | "partition"
    source: str
    target: str
    outcome: str = "not-run"  # "passed" | "failed" | "not-run"
    takeover: Measurement | None = None  # From before the fault until the target serves the client.
    rejoin: Measurement | None = None  # From the removal of the fault until the cluster is ready again.
    rejoin_ms: int | None = None


class LabReport(msgspec.Struct, kw_only=True):
    """The result of a check."""

    cluster: str
    region: str
    endpoint: str | None  # The mock server against which the check ran, or None for AWS.
    version: str
    start_time: float
    skip_os_shutdown: bool
    steps: list[StepReport]
    passed: bool = False
    restored: bool = False  # The faults are removed, and the first owner runs the service again.
    errors: list[str] = []


def report_text(report: LabReport) -> str:
    """Render a report as plain text."""
    started = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(report.start_time))
    place = f"the mock server {report.endpoint}" if report.endpoint else report.region
    rows = [("STEP", "MOVE", "RESULT", "OUTAGE", "REJOIN", "OUTAGE IN REJOIN", "WRITES", "LOST")]
    for step in report.steps:
        measured = [measurement for measurement in (step.takeover, step.rejoin) if measurement]
        rows.append(
            (
                step.name,
                f"{step.source} -> {step.target}",
                step.outcome,
                _outage(step.takeover),
                _seconds(step.rejoin_ms),
                _outage(step.rejoin),
                str(sum(measurement.writes for measurement in measured)) if measured else "-",
                str(sum(measurement.lost_writes for measurement in measured)) if measured else "-",
            )
        )
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [f"Lab check of {report.cluster} in {place}, {started}, kage {report.version}", ""]
    lines += ["  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows]
    lines += ["", "An outage is the longest time between two acknowledged writes of the client instance."]
    if not report.skip_os_shutdown:
        lines.append("This botocore lacks SkipOsShutdown, so the forced stop may have been a clean shutdown.")
    lines += [f"Error: {error}" for error in report.errors]
    lines.append("The lab is restored." if report.restored else "The lab is NOT restored.")
    lines.append("The check passed." if report.passed else "The check FAILED.")
    return "\n".join(lines) + "\n"


def _outage(measurement: Measurement | None) -> str:
    if measurement is None:
        return "-"
    return "did not end" if measurement.outage_ms is None else _seconds(measurement.outage_ms)


def _seconds(ms: int | None) -> str:
    return "-" if ms is None else format_measured_ms(ms)
