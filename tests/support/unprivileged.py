"""Files of root and of an unprivileged user, for tests of the paths that such a user can name or replace."""

import os
import pwd
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

USER = "nobody"
SECRET = "OnlyForRoot"


def give(path: Path, user: str = USER) -> Path:
    """Give a file, or a link itself, to a user and its group."""
    account = pwd.getpwnam(user)
    os.chown(path, account.pw_uid, account.pw_gid, follow_symlinks=False)
    return path


def plant_link(path: Path, target: Path, user: str = USER) -> Path:
    """Create a symbolic link as a user would."""
    path.symlink_to(target)
    return give(path, user)


class Scene:
    """A directory that every user can reach, with a user's `home` and root's `closed` and `secret`."""

    def __init__(self, top: Path) -> None:
        top.chmod(0o755)
        self.top = top
        self.home = top / "home"
        self.home.mkdir()
        give(self.home)
        self.closed = top / "closed"  # The user can list this directory, but not write to it.
        self.closed.mkdir(mode=0o755)
        self.secret = self.closed / "secret"
        self.secret.write_text(SECRET)
        self.secret.chmod(0o640)  # Root's group must not help either.

    def is_untouched(self) -> bool:
        """Return whether root's directory and its file are as they were created."""
        states = [(path.stat().st_uid, path.stat().st_mode & 0o7777) for path in (self.closed, self.secret)]
        has_only_secret = list(self.closed.iterdir()) == [self.secret] and self.secret.read_text() == SECRET
        return has_only_secret and states == [(0, 0o755), (0, 0o640)]


@pytest.fixture
def scene() -> Iterator[Scene]:
    """Yield a scene outside `tmp_path`, which other users cannot enter. The test needs root."""
    top = Path(tempfile.mkdtemp(prefix="kage-users-")).resolve()
    yield Scene(top)
    shutil.rmtree(top)
