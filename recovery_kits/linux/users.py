"""Runs commands as another user, without a PAM session."""

import os
import pwd


def as_user(name: str) -> tuple[str, ...]:
    """Return the `setpriv` prefix that runs a command as the named user, or () for the current user."""
    account = pwd.getpwnam(name)
    if account.pw_uid == os.geteuid():
        return ()
    return ("setpriv", f"--reuid={account.pw_uid}", f"--regid={account.pw_gid}", "--init-groups", "--")
