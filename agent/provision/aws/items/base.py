"""The interface of one thing in an AWS account."""

from collections.abc import Collection, Hashable, Iterable

import msgspec

from agent.provision.aws.account import Account, Request
from agent.provision.aws.hcl import Resource


class Item(msgspec.Struct, frozen=True, tag_field="kind"):
    """A resource or a setting. Its methods may read the account, but never change it."""

    @property
    def identity(self) -> Hashable:
        """Return a value that is equal for two items if they describe the same thing in the account."""
        return self

    def describe(self) -> str:
        """Return a noun phrase for a plan."""
        raise NotImplementedError

    def create(self, _account: Account, /) -> Iterable[Request]:
        """Return the requests that put the item into the account."""
        return ()

    def delete(self, _account: Account, /) -> Iterable[Request]:
        """Return the requests that remove what remains of the item, which are none if it is gone."""
        return ()

    def find_use(self, _account: Account, _leaving: Collection[Item], /) -> str:
        """Return the reason to keep the item after those in `leaving` are removed, or ""."""
        return ""

    def resources(self, _account: Account, /) -> Iterable[Resource]:
        """Return the Terraform resources that are equivalent to `create`."""
        return ()

    def edits(self) -> Iterable[tuple[str, str]]:
        """Return the changes that the operator's own Terraform code needs, as (resource, change) pairs."""
        return ()
