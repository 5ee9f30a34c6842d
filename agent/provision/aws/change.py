"""One change to an AWS account, from which a step, AWS CLI commands and Terraform code are made."""

from dataclasses import dataclass, replace
from typing import Literal

from agent.provision.aws.account import Account, Request
from agent.provision.aws.items.base import Item


@dataclass(frozen=True)
class Change:
    """A line of the plan, with the items that the cluster needs for it."""

    summary: str
    requests: tuple[Request, ...] = ()  # Requests that leave nothing to undo, such as waits.
    detail: str = ""
    mark: Literal["+", "~"] = "+"
    pending: tuple[Item, ...] = ()  # The account lacks these, so they become the cluster's own.
    existing: tuple[Item, ...] = ()
    borrowed: tuple[Item, ...] = ()  # These exist under another cluster's name.

    def plan_requests(self, account: Account) -> list[Request]:
        """Return the requests that are still needed, with those merged that differ only in a list."""
        merged = list(self.requests)
        for request in (request for item in self.pending for request in item.create(account)):
            key = request.batches
            if key and merged and _with_list(merged[-1], key, []) == _with_list(request, key, []):
                merged[-1] = _with_list(request, key, merged[-1].parameters[key] + request.parameters[key])
            else:
                merged.append(request)
        return merged


def plan_item(item: Item, *, exists: bool, detail: str = "") -> Change:
    """Return the change that consists of one item."""
    if exists:
        return Change(item.describe(), existing=(item,))
    return Change(item.describe(), detail=detail, pending=(item,))


def _with_list(request: Request, key: str, values: list[object]) -> Request:
    return replace(request, parameters={**request.parameters, key: values})
