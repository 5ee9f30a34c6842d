"""Runs the catalogues, and prints their results.

Each fault gets a new cluster, because the product treats a third incident as flapping, and remembers earlier
failures. A cluster mostly waits, so several may run at once. Each has its own process,
because the names of a container's control groups are unique only for one process ID and host name.
"""

import json
import multiprocessing
import shutil
import statistics
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.apps.on_call.cluster import AwsCluster, Cluster
from tests.apps.on_call.fault import Fault
from tests.apps.on_call.faults import FAULTS
from tests.apps.on_call.harmless import HARMLESS_EVENTS
from tests.apps.on_call.judge import Advice, Cure, Texts, Verdict, find_advice, judge
from tests.apps.on_call.pager import PLAIN_FILE
from tests.apps.on_call.setups import Setup
from tests.apps.site import STEP_ERRORS, TIMED_OUT, StepError, eventually

QUIET_S = 35  # The product excuses some faults for 30 s after planned work, and reports others after 30 s.
PAGE_TIMEOUT_S = 150
SIGN_IN_S = 20  # The time from the page until the operator reads the status.
CURE_TIMEOUT_S = 120
MAX_DEPLOYMENTS = 4  # More at once would slow down the clusters that are being judged.
_UNUSABLE = (2, TIMED_OUT, 127)  # An inspection that finds a problem may exit with any other code.
_COLUMNS = ("status", "page", "console", "status words", "page words", "command")


@dataclass(frozen=True)
class Run:
    """The trials of one product. Each trial keeps its files in a directory in `logs`."""

    product: Path
    logs: Path
    has_screenshots: bool
    deployments: threading.Semaphore
    started_at: float

    def try_fault(self, name: str) -> Verdict | None:
        """Cause a fault, read the operator's texts, and follow the advice. Return None if a step fails."""
        fault = FAULTS[name]
        directory = self.logs / name
        with self._report_errors(name), self._deploy(name, fault.setup) as cluster:
            cluster.start_console(fault.seen_from)
            time.sleep(QUIET_S)
            if pages := cluster.read_pages():
                raise StepError(f"a page has arrived before the fault: {pages[0]['text']}")
            healthy_status = cluster.read_status(fault.seen_from)
            for step in fault.steps:
                step(cluster)
            texts = self._read_texts(cluster, fault, directory)
            advice = find_advice(texts.status, healthy_status)
            verdict = judge(
                texts,
                fault.patterns,
                _cure(cluster, fault, advice),
                is_verifiable=fault.is_verifiable,
                is_known_after_page=fault.is_known_after_page,
            )
            record = {"cause": fault.cause, "advice": advice and asdict(advice), **asdict(verdict)}
            (directory / "verdict.json").write_text(json.dumps(record, indent=1))
            (directory / "pages.json").write_text(json.dumps(cluster.read_pages(), indent=1))
            self._announce(name, "; ".join(verdict.misses) or "passed")
            return verdict
        return None

    def try_events(self, names: Sequence[str]) -> dict[str, list[str]]:
        """Cause harmless events in one cluster, and return the pages that have followed each."""
        false_pages = dict[str, list[str]]()
        with (
            self._report_errors(names[0]),
            self._deploy(names[0], HARMLESS_EVENTS[names[0]].setup) as cluster,
        ):
            known = 0
            for name in names:
                for step in HARMLESS_EVENTS[name].steps:
                    step(cluster)
                time.sleep(QUIET_S)
                if not cluster.becomes_healthy():
                    raise StepError(f"the service is not healthy after {name}")
                pages = [page["text"] for page in cluster.read_pages()[known:]]
                known += len(pages)
                false_pages[name] = pages
                self._announce(name, f"false page: {'; '.join(pages)}" if pages else "passed")
        return false_pages

    def _read_texts(self, cluster: Cluster, fault: Fault, directory: Path) -> Texts:
        if eventually(cluster.read_pages, PAGE_TIMEOUT_S):
            time.sleep(SIGN_IN_S)
        page = next((message["text"] for message in cluster.read_pages(PLAIN_FILE)), "")
        trusted_page = next((message["text"] for message in cluster.read_pages()), "")
        action = next((message["left"] for message in cluster.read_pages()), "")
        status = cluster.read_status(fault.seen_from)
        (directory / "status.txt").write_text(f"{status}\n")
        (directory / "page.txt").write_text(f"{page}\n")
        (directory / "trusted-page.txt").write_text(f"{trusted_page}\n{action}\n")
        report = cluster.boxes[fault.seen_from].run("kage", "status", "--json", check=False)
        (directory / "status.json").write_text(report)
        console = cluster.read_console(fault.seen_from, directory if self.has_screenshots else None)
        for part, text in console.items():
            (directory / f"{part}.txt").write_text(f"{text}\n")
        return Texts(status, page, console["headline"], trusted_page, console["fault"], action)

    @contextmanager
    def _deploy(self, name: str, setup: Setup) -> Iterator[Cluster]:
        directory = self.logs / name
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        with ExitStack() as cleanup:
            log = cleanup.enter_context((directory / "commands.log").open("w"))
            with self.deployments:
                cluster = (AwsCluster if setup.is_on_aws else Cluster)(setup, self.product, log, cleanup)
                cluster.deploy()
            with cluster.until_repair:
                yield cluster

    @contextmanager
    def _report_errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except STEP_ERRORS as error:
            self._announce(name, f"FAILED: {error}")

    def _announce(self, name: str, text: str) -> None:
        print(f"{time.monotonic() - self.started_at:4.0f} s  {name:24}{text}", flush=True)


def _cure(cluster: Cluster, fault: Fault, advice: Advice | None) -> Cure:
    """Repair what only a human can, run the command, and wait until the client is served again."""
    node = advice.node if advice and advice.node in cluster.boxes else fault.seen_from
    if advice and advice.is_inspection and cluster.run_advice(node, advice.command).code in _UNUSABLE:
        return "failed"
    cluster.until_repair.close()
    for step in fault.repair:
        step(cluster)
    if advice and not advice.is_inspection:
        has_failed = cluster.run_advice(node, advice.command).code
        return "failed" if has_failed or not cluster.becomes_healthy() else "cured"
    if not fault.repair:  # Only a command can end this fault.
        return "failed"
    if not eventually(cluster.serves_client, CURE_TIMEOUT_S, 2):
        return "not served"
    return "inspection" if advice else "no command"


def run_catalogues(
    names: Sequence[str], product: Path, logs: Path, *, jobs: int, has_screenshots: bool
) -> bool:
    """Try the named faults and harmless events, print the tables, and return whether all have passed."""
    faults = [name for name in FAULTS if name in names]
    events = [name for name in HARMLESS_EVENTS if name in names]
    groups = dict[int, list[str]]()
    for name in events:
        groups.setdefault(id(HARMLESS_EVENTS[name].setup), []).append(name)
    print(f"The texts and logs are in {logs}", flush=True)
    with multiprocessing.Manager() as manager, ExitStack() as cleanup:
        run = Run(product, logs, has_screenshots, manager.Semaphore(MAX_DEPLOYMENTS), time.monotonic())
        pool = ProcessPoolExecutor(jobs)
        cleanup.callback(pool.shutdown, cancel_futures=True)
        # The events and the last faults take longest, so they start first.
        event_trials = [pool.submit(run.try_events, group) for group in groups.values()]
        fault_trials = {name: pool.submit(run.try_fault, name) for name in reversed(faults)}
        false_pages = {name: pages for trial in event_trials for name, pages in trial.result().items()}
        verdicts = {name: verdict for name, trial in fault_trials.items() if (verdict := trial.result())}
    print(f"\n{format_results(faults, verdicts, events, false_pages)}", flush=True)
    is_complete = len(verdicts) + len(false_pages) == len(faults) + len(events)
    has_miss = any(verdict.misses for verdict in verdicts.values())
    return is_complete and not has_miss and not any(false_pages.values())


def format_results(
    faults: Sequence[str],
    verdicts: Mapping[str, Verdict],
    events: Sequence[str],
    false_pages: Mapping[str, Sequence[str]],
) -> str:
    """Return a table with a row for each fault, and the totals of both catalogues."""
    lines = [_format_row("fault", _COLUMNS)]
    for name in faults:
        if verdict := verdicts.get(name):
            named = (verdict.status_names_cause, verdict.page_names_cause, verdict.console_names_cause)
            marks = ["named" if is_named else "-" for is_named in named]
            lines.append(_format_row(name, (*marks, verdict.status_words, verdict.page_words, verdict.cure)))
    if judged := list(verdicts.values()):
        cures = [verdict.cure for verdict in judged]
        outcomes = {"cured": "cured", "failed": "failed", "inspection": "only inspect"}
        commands = ", ".join(f"{cures.count(cure)} {label}" for cure, label in outcomes.items())
        in_status = sum(verdict.status_names_cause for verdict in judged)
        in_page = sum(verdict.page_names_cause for verdict in judged)
        in_console = sum(verdict.console_names_cause for verdict in judged)
        lines += [
            "",
            f"Causes named, of {len(judged)}: status {in_status}, page {in_page}, console {in_console}",
            f"Commands: {commands}; {cures.count('no command')} faults without one",
            f"Words of the status: {_summarize([verdict.status_words for verdict in judged])}",
            f"Words of the page: {_summarize([verdict.page_words for verdict in judged])}",
            f"Faults with XML or JSON: {sum(verdict.has_body for verdict in judged)}",
            f"Faults that keep every rule: {sum(not verdict.misses for verdict in judged)}",
        ]
    lines.append(f"False pages: {sum(map(len, false_pages.values()))} in {len(false_pages)} harmless events")
    if unfinished := [name for name in (*faults, *events) if name not in {*verdicts, *false_pages}]:
        lines.append(f"Not judged, because a step failed: {', '.join(unfinished)}")
    return "\n".join(lines)


def _format_row(name: str, cells: Sequence[object]) -> str:
    columns = zip(cells, _COLUMNS, strict=True)
    return f"{name:24}" + "".join(f"{cell!s:{max(len(title), 5) + 2}}" for cell, title in columns).rstrip()


def _summarize(counts: Sequence[int]) -> str:
    present = [count for count in counts if count] or [0]
    return f"median {statistics.median(present):.0f}, maximum {max(present)}"
