"""One change to an AWS account, as data from which both a step and an AWS CLI command are made."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from agent.cli.guided.aws.account import Request


@dataclass(frozen=True)
class Change:
    """A line of the plan, and the requests that are still needed. Without requests, it is already done."""

    summary: str
    requests: tuple[Request, ...] = ()
    detail: str = ""
    mark: Literal["+", "~"] = "+"
