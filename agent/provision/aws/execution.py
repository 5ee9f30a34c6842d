"""Turns changes whose requests are known into the steps of a plan, or into a shell script."""

from collections.abc import Sequence
from functools import partial

from agent.aws.errors import UNAUTHORIZED_CODES
from agent.guided.steps import Step
from agent.provision.aws.account import Account, AccountError
from agent.provision.aws.change import Change
from agent.system.text import one_line
from agent.terminal.output import print_error

_DENIALS = frozenset({*UNAUTHORIZED_CODES, "ParameterLimitExceeded"})  # A second attempt would fail too.


def steps(account: Account, changes: Sequence[Change]) -> list[Step]:
    """Return a step for each change. The denial of an optional request is a warning."""
    warned: set[str] = set()

    def apply(change: Change) -> None:
        for request in change.requests:
            try:
                account.send(request)
            except AccountError as error:
                if not request.if_denied or error.aws_code not in _DENIALS:
                    raise
                if request.if_denied not in warned:
                    print_error(f"warning: {request.if_denied}", error.text)
                warned.add(request.if_denied)

    return [
        Step(
            change.summary,
            partial(apply, change),
            done=not change.requests,
            mark=change.mark,
            detail=change.detail,
        )
        for change in changes
    ]


def script(account: Account, changes: Sequence[Change], notes: Sequence[str]) -> str:
    """Return a shell script with the AWS CLI commands of the changes that are not done yet."""
    lines: list[str] = []
    for change in changes:
        lines.append(f"# {one_line(change.summary)}{'' if change.requests else ' (already done)'}")
        lines += map(account.command, change.requests)
    return "\n".join([*lines, *(f"# {one_line(line)}" for note in notes for line in note.splitlines()), ""])
