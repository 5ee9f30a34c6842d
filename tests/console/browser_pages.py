"""Playwright helpers that open and inspect the console's pages in a browser.

Set KAGE_PAGES=all to check every state in every width, theme and language, including axe-core's accessibility
checks.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from typing import Any

import pytest

from agent.api.transport.tokens import Role
from tests.console.conftest import Node
from tests.support.capabilities import program, require

PAGE_TIMEOUT_S = 90
CHECK_ALL = os.environ.get("KAGE_PAGES") == "all"
WIDTHS = (320, 390, 1440) if CHECK_ALL else (320, 1440)
LANGUAGES = {"en-GB": "term {}", "ja-JP": "ターム {}"}
THEMES_AND_LANGUAGES = (
    list(product(("light", "dark"), LANGUAGES)) if CHECK_ALL else [("light", "en-GB"), ("dark", "ja-JP")]
)


@contextmanager
def launch_browser() -> Iterator[Any]:
    """Launch the system's Chromium, or skip the test if it is not installed.

    The sandbox is disabled because a container may lack the privileges for it. The tests open only the
    consoles.
    """
    require(program("chromium"))
    playwright = pytest.importorskip("playwright.sync_api")
    with playwright.sync_playwright() as running:
        browser = running.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        yield browser
        browser.close()


def open_page(browser: Any, url: str, **options: Any) -> Any:
    """Open `url` in a new page, with a timeout that is long enough for a busy host."""
    page = browser.new_page(**options)
    page.set_default_timeout(PAGE_TIMEOUT_S * 1_000)
    page.goto(url)
    return page


def accessibility_violations(page: Any) -> list[str]:
    """Return the accessibility violations that axe-core finds on a page."""
    axe = pytest.importorskip("axe_playwright_python.sync_playwright")
    found = axe.Axe().run(page).response["violations"]
    return [f"{violation['id']}: {violation['nodes'][0]['html']}" for violation in found]


class ConsolePage:
    """A browser page that is signed in to one node's console. `errors` collects the page's errors and
    warnings.
    """

    def __init__(self, browser: Any, node: Node, role: Role = "operator", **options: Any) -> None:
        self.errors = list[str]()
        self.page = open_page(browser, "about:blank", **options)
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))
        self.page.on("console", self._record_log_message)
        self.page.goto(f"{node.url}/#token={node.link(role)}")
        self.page.wait_for_selector("#headline")

    def _record_log_message(self, message: Any) -> None:
        """Record an error or warning from the browser's log. Ignore failed connections to nodes, which are
        not faults of the page.
        """
        is_network_error = any(marker in message.text for marker in ("net::ERR_", "502 (Bad Gateway)"))
        if message.type in {"error", "warning"} and not is_network_error:
            self.errors.append(message.text)

    @property
    def accessibility_violations(self) -> list[str]:
        """Return the accessibility violations that axe-core finds on the page."""
        return accessibility_violations(self.page)

    def go_to(self, screen: str) -> None:
        """Navigate to `screen` and wait until it is rendered. Until then, selectors would match the previous
        screen.
        """
        self.page.evaluate(f"location.hash = '#/{screen}'")
        self.page.wait_for_selector(f"nav a[href='#/{screen}'][aria-current]", state="attached")

    def wait_for(self, text: str) -> None:
        """Wait until the page shows `text`."""
        self.page.get_by_text(text).first.wait_for()

    @property
    def too_wide(self) -> bool:
        """Return whether the page overflows the viewport horizontally."""
        return bool(self.page.evaluate("document.documentElement.scrollWidth > innerWidth"))


def page_problems(window: ConsolePage, label: str, *, check_accessibility: bool) -> Iterator[str]:
    """Yield the horizontal overflows at each viewport width and, if requested, the accessibility
    violations.
    """
    for width in WIDTHS:
        window.page.set_viewport_size({"width": width, "height": 800})
        if window.too_wide:
            yield f"{label} at {width}"
        if check_accessibility and (CHECK_ALL or width == WIDTHS[0]):
            yield from (f"{label} at {width}: {violation}" for violation in window.accessibility_violations)
