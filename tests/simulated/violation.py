"""The exception that invariant checkers raise.

It has its own module, which is not compiled, because mypyc does not compile this subclass of a built-in
class.
"""


class ViolationError(AssertionError):
    """An error that reports a violated safety or liveness invariant in a simulation."""
