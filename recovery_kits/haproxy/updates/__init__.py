"""Applies changes of backends and certificates to a running HAProxy, and carries its state across reloads."""


class ReloadRequiredError(Exception):
    """Raised if the Runtime API cannot apply a change. The message gives the reason."""
