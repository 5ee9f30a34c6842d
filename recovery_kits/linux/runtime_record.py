"""A short text that a kit remembers across restarts of the agent, but not across a reboot."""

from contextlib import suppress

from recovery_kits.contract import Tools


class RuntimeRecord:
    """One resource's record in the runtime directory, which is in memory and so never waits for a disk."""

    def __init__(self, kind: str, tools: Tools) -> None:
        self._path, self._log = tools.site.runtime_dir / kind / tools.tag, tools.log
        self._text: str | None = None

    def read(self) -> str:
        """Return the recorded text, or "" if there is none."""
        if self._text is None:
            self._text = ""
            with suppress(OSError, UnicodeDecodeError):
                self._text = self._path.read_text()
        return self._text

    def write(self, text: str) -> None:
        """Replace the recorded text. If it cannot be saved, it lasts only until the agent restarts."""
        if text == self.read():
            return
        self._text = text
        try:
            self._path.unlink(missing_ok=True)
            if text:
                self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                self._path.write_text(text)
        except OSError as error:
            self._log(f"cannot update {self._path}: {error}")
