"""Windows of a browser, which the pages' tests look into.

KAGE_PAGES=all looks at each state in each width, theme and language, with axe-core.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from typing import Any

import pytest

from agent.api.transport.tokens import Role
from tests.console.conftest import Node

WITHIN_S = 90
ALL = os.environ.get("KAGE_PAGES") == "all"
WIDTHS = (320, 390, 1440) if ALL else (320, 1440)
LANGUAGES = {"en-GB": "term {}", "ja-JP": "第 {} 期"}
LOOKS = list(product(("light", "dark"), LANGUAGES)) if ALL else [("light", "en-GB"), ("dark", "ja-JP")]


@contextmanager
def launched() -> Iterator[Any]:
    """Debian's Chromium. Its sandbox needs what a container may lack; nothing but the consoles is opened."""
    program = shutil.which("chromium")
    if program is None:
        pytest.skip("Debian's chromium isn't installed")
    playwright = pytest.importorskip("playwright.sync_api")
    with playwright.sync_playwright() as running:
        browser = running.chromium.launch(executable_path=program, args=["--no-sandbox"])
        yield browser
        browser.close()


def opened(browser: Any, url: str, **options: Any) -> Any:
    """A window; a busy machine takes its time."""
    page = browser.new_page(**options)
    page.set_default_timeout(WITHIN_S * 1_000)
    page.goto(url)
    return page


class Page:
    """A browser's window, signed in to one node's console."""

    def __init__(self, browser: Any, node: Node, role: Role = "operator", **options: Any) -> None:
        self.complaints = list[str]()
        self.page = opened(browser, "about:blank", **options)
        self.page.on("pageerror", lambda error: self.complaints.append(str(error)))
        self.page.on("console", self._complained)
        self.page.goto(f"{node.url}/#token={node.link(role)}")
        self.page.wait_for_selector("#headline")

    def _complained(self, message: Any) -> None:
        """Browsers also say which agents didn't answer: no fault of the page's."""
        silent = any(each in message.text for each in ("net::ERR_", "502 (Bad Gateway)"))
        if message.type in {"error", "warning"} and not silent:
            self.complaints.append(message.text)

    @property
    def barriers(self) -> list[str]:
        """What axe-core finds that keeps people with disabilities out."""
        axe = pytest.importorskip("axe_playwright_python.sync_playwright")
        found = axe.Axe().run(self.page).response["violations"]
        return [f"{each['id']}: {each['nodes'][0]['html']}" for each in found]

    def go_to(self, screen: str) -> None:
        """Return once it is drawn: until then selectors find what the one before has."""
        self.page.evaluate(f"location.hash = '#/{screen}'")
        self.page.wait_for_selector(f"nav a[href='#/{screen}'][aria-current]", state="attached")

    def wait_for(self, text: str) -> None:
        """Until the page says it."""
        self.page.get_by_text(text).first.wait_for()

    @property
    def too_wide(self) -> bool:
        """Whether something can only be seen by scrolling sideways."""
        return bool(self.page.evaluate("document.documentElement.scrollWidth > innerWidth"))


def faults(window: Page, what: str, *, barriers: bool) -> Iterator[str]:
    """What doesn't fit a width, or keeps somebody out."""
    for width in WIDTHS:
        window.page.set_viewport_size({"width": width, "height": 800})
        if window.too_wide:
            yield f"{what} at {width}"
        if barriers and (ALL or width == WIDTHS[0]):
            yield from (f"{what} at {width}: {each}" for each in window.barriers)
