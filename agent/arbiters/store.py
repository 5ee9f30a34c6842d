"""The interface of an arbiter's storage backend. `ConditionalArbiter` builds an arbiter on any such store."""

from typing import Protocol

from agent.arbiters.contract import Version
from agent.aws.errors import AwsError


class VersionMismatchError(Exception):
    """The version condition of `DocumentStore.put` was not met, so nothing was written."""


class DocumentStore(Protocol):
    """A store of small named documents that are updated only by compare-and-swap.

    `get` and `put` each make one request, and may raise `agent.aws.AwsError`.
    """

    async def get(self, name: str) -> tuple[bytes, Version] | None:
        """Return a document and its version with a strongly consistent read, or None if it does not exist."""

    async def put(self, name: str, content: bytes, expected: Version | None) -> Version:
        """Write a document if its current version is `expected`, and return the new version.

        With `expected=None`, the document must not exist yet. Raise `VersionMismatchError` if the condition
        fails. Different contents always have different versions.
        """

    def location(self, name: str) -> str:
        """Return the location of a document, for use in messages."""

    def remedy(self, error: AwsError) -> str:
        """Return the action that the operator should take when AWS rejects a request with `error`."""

    async def load(self) -> None:
        """Load the AWS client ahead of the first request. Raise `AwsError` on failure."""

    def close(self) -> None:
        """Release the store's threads and connections."""
