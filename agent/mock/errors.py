"""The error that ends `kage demo` without a result."""


class MockError(Exception):
    """The demo cannot run for this file, or on this host."""

    def __init__(self, problem: str, remedy: str = "") -> None:
        super().__init__(f"{problem}; {remedy}" if remedy else problem)
        self.problem = problem
        self.remedy = remedy
