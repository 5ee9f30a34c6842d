"""Base class for test environments that are set up on entering a `with` block and torn down on leaving it."""

from abc import ABC, abstractmethod
from types import TracebackType
from typing import Self


class ManagedEnvironment(ABC):
    """A context manager that calls `_build` on entry and `close` on exit, or when `_build` fails partway."""

    def __enter__(self) -> Self:
        try:
            self._build()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @abstractmethod
    def _build(self) -> None:
        """Set up the test environment."""

    @abstractmethod
    def close(self) -> None:
        """Tear down the test environment. This must also work if the environment was only partly set up."""
