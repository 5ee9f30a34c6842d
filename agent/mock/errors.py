"""The error that ends `kage demo FILE` before its cluster runs."""

from __future__ import annotations


class MockError(Exception):
    """The mock cannot be built for this file, or on this host."""

    def __init__(self, problem: str, remedy: str) -> None:
        super().__init__(f"{problem}; {remedy}")
        self.problem = problem
        self.remedy = remedy
