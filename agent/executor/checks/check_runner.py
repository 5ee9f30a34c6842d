"""The runner of every check of this host, whether a command or the agent selects it.

Invariant: a check that raises an exception or times out yields an uncertain finding, which blocks no change.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace

from agent.aws.timeouts import CALLS_PER_ACTION, GROWTH, time_budget
from agent.config.model import AwsSetup
from agent.core.text.output import join_output
from agent.core.text.phrases import Phrase, message
from agent.i18n import in_english
from recovery_kits.contract import CommandFailed, Finding, KitError
from recovery_kits.sdk.results import split_error

CHECK_TIMEOUT_S = 5.0  # The timeout per resource. It is short because an operator waits for the result.
MAX_CHECK_S = 55.0  # The API's clients wait longer than this for a request that checks access to AWS.
CHECK_ATTEMPTS = 3  # The timeouts double after each attempt that times out.

_log = logging.getLogger(__name__)


def own_finding(problem: Phrase, remedy: str, *, certain: bool = True, path: str = "") -> Finding:
    """Return a finding of the agent itself, whose problem can be shown in any language."""
    return Finding(in_english(problem), remedy, certain=certain, path=path, phrase=problem)


async def run_check(
    check: Callable[[], Awaitable[list[Finding]]],
    limit_s: float,
    aws: AwsSetup | None = None,
    *,
    access: bool = False,
) -> list[Finding]:
    """Run a check for at most `limit_s`, and return its findings, or one finding about its failure.

    With `aws`, calls to AWS that time out are repeated. With `access`, a failure counts as a lack of access.
    """
    remedy = "fix the error that prevented this check from completing, then run the check again"
    output = ""
    try:
        if aws is not None:
            return await check_access(check, aws, limit_s)
        async with asyncio.timeout(limit_s):
            return await check()
    except TimeoutError as error:
        problem = message("check-timed-out", seconds=f"{limit_s:g}")
        if error.strerror:  # An operation within the check has exceeded its own timeout.
            problem = message("check-incomplete", why=error.strerror)
        remedy = "find out which device, program or service made the check time out, then run the check again"
    except (Exception, SystemExit) as error:  # noqa: BLE001 (a kit must end neither the agent nor a command)
        reason, output = describe_error(error)
        problem = message("check-incomplete", why=reason)
    finding = own_finding(problem, remedy, certain=False)
    _log.info("A check of this host was inconclusive: %s", finding.problem)
    return [replace(finding, access=access, output=output)]


def describe_error(error: BaseException) -> tuple[str, str]:
    """Return the reason why a call of a kit has raised `error`, and the output that explains it."""
    if isinstance(error, KitError):
        return error.reason, error.output
    if isinstance(error, CommandFailed | OSError):
        return split_error(error)
    return f"the kit has a defect: {type(error).__name__}", str(error)


def without_repeats(found: Iterable[tuple[str, Finding]]) -> list[tuple[str, Finding]]:
    """Return, for each subject, only the first finding with the same problem or the same missing file."""
    unique = dict[tuple[str, str], tuple[str, Finding]]()
    for about, finding in found:
        unique.setdefault(
            (about, finding.path or join_output(finding.problem, finding.output)), (about, finding)
        )
    return list(unique.values())


def check_timeout_s(aws: AwsSetup) -> float:
    """Return the time limit of an access check, in which each call may take twice the read timeout."""
    call_s = (aws.connect_timeout_ms + GROWTH * aws.read_timeout_ms) / 1_000
    return min(max(CALLS_PER_ACTION * call_s, CHECK_TIMEOUT_S), MAX_CHECK_S)


async def check_access(
    check: Callable[[], Awaitable[list[Finding]]], aws: AwsSetup, limit_s: float | None = None
) -> list[Finding]:
    """Run a check that may call AWS, and repeat it with longer timeouts while its calls time out.

    Raise TimeoutError if the attempts take longer than `limit_s`, which defaults to `check_timeout_s`.
    """
    limit_s, clock = limit_s or check_timeout_s(aws), asyncio.get_running_loop().time
    deadline_s, call_s = clock() + limit_s, min(aws.connect_timeout_ms, aws.read_timeout_ms) / 1_000
    async with asyncio.timeout_at(deadline_s):
        with time_budget(limit_s, calls=2):
            for _ in range(CHECK_ATTEMPTS - 1):
                started_s = clock()
                findings = await check()
                problems = [finding for finding in findings if finding.access and not finding.note]
                # Longer timeouts change neither a denial nor an error that was returned promptly.
                is_inconclusive = bool(problems) and not any(finding.certain for finding in problems)
                if not (is_inconclusive and started_s + call_s <= clock() < deadline_s - call_s):
                    return findings
            return await check()
