"""An administrator who protects and unprotects applications in a browser, on the console of a real node.

If KAGE_PICTURES names a directory, a picture of each stage is saved there, at each width.
"""

import os
import re
import socket
from pathlib import Path
from types import SimpleNamespace

from agent.i18n import texts
from tests.console.browser_pages import WIDTHS, ConsolePage

PROXY = "/lib/systemd/systemd-socket-proxyd"
RUN_TIMEOUT_MS = 900_000
_BUSY = ".run [role=status] .busy"


def open_tunnel(machine, address):
    """Forward a port of this host to an address that a machine reaches, and return its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        script = f"LISTEN_PID=$$ LISTEN_FDS=1 exec {PROXY} {address} 3<&{listener.fileno()}"
        machine.spawn("bash", "-c", script, log="tunnel.log", pass_fds=[listener.fileno()])
        return f"http://127.0.0.1:{listener.getsockname()[1]}"


def save_pictures(page, name):
    """Save the page at each width if KAGE_PICTURES is set. The viewport grows so that a dialog fits."""
    if not (directory := os.environ.get("KAGE_PICTURES")):
        return
    for width in WIDTHS:
        page.set_viewport_size({"width": width, "height": 700})
        height = page.evaluate("(document.querySelector('dialog') ?? document.body).scrollHeight")
        page.set_viewport_size({"width": width, "height": max(height + 120, 700)})
        page.screenshot(path=Path(directory, f"{name}-{width}.png"))


class GuidedSession:
    """A browser window on the Applications screen. `print_link` runs `kage console` on the node."""

    def __init__(self, browser, url, print_link, language):
        node = SimpleNamespace(url=url, link=lambda _role: re.search(r"token=(\S+)", print_link())[1])
        self._window = ConsolePage(browser, node, locale=language)
        self._window.go_to("applications")
        self._language = language
        self.page = self._window.page

    def text(self, id_, **values):
        """Return a text of the console in the session's language."""
        return texts(self._language).page[id_].format(**values)

    def phrase(self, id_, **values):
        """Return a text of a plan or a result in the session's language."""
        return texts(self._language).render({"id": id_, **values})

    def open(self, id_, of=""):
        """Open the dialog of a button, which may belong to the object `of`."""
        self.page.get_by_role("button", name=f"{self.text(id_)}… {of}".strip(), exact=True).first.click()
        self.page.wait_for_selector("dialog[open]")

    def submit(self, entries):
        """Fill in the open form and submit it. Return its errors by field, with "" for those of no field."""
        for key, value in entries.items():
            for index, item in enumerate(value if isinstance(value, list) else [value]):
                control = self.page.locator(f"dialog [name='{key}']").nth(index)
                kind = control.evaluate(
                    "e => { e.closest('details')?.setAttribute('open', ''); return e.type }"
                )
                {"select-one": control.select_option, "checkbox": control.set_checked}.get(
                    kind, control.fill
                )(item)
        with self.page.expect_response(re.compile(r"/protection/\w+$")):
            self.page.click("dialog .btn.main")
        self.page.wait_for_selector("form[aria-busy=true]", state="detached", timeout=RUN_TIMEOUT_MS)
        script = "all => all.map(e => [e.id.replace(/^field-|-error$/g, ''), e.innerText.trim()])"
        errors = {key: text for key, text in self.page.locator("dialog .error").evaluate_all(script) if text}
        if not errors:
            self.page.wait_for_selector("dialog", state="detached")
        return errors

    def await_end(self):
        """Wait until the run has ended, and return its text."""
        self.page.wait_for_selector(".run")
        self.page.wait_for_selector(_BUSY, state="detached", timeout=RUN_TIMEOUT_MS)
        return self.page.locator(".run").first.inner_text()

    def inspect(self, stage):
        """Assert that the page fits each width and has no script error, and save its pictures."""
        for width in WIDTHS:
            self.page.set_viewport_size({"width": width, "height": 800})
            assert not self._window.too_wide, f"{stage} at {width}"
        save_pictures(self.page, f"{stage}-{self._language}")
        assert [error for error in self._window.errors if not re.search(r"40[09] \(", error)] == []
