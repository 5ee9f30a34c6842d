"""Generates the pictures of docs/tutorials/console.md, by following its steps in a browser.

Run it with `python -m tests.console.tutorial_pictures`. It has the same needs as `tests.console.screenshot`.
With the arguments DIRECTORY LANGUAGE WIDTH, it saves a picture of every step there instead.
"""

import sys
import tempfile
from pathlib import Path

from tests.console.browser_pages import ConsolePage, launch_browser
from tests.console.reference_cluster import Keyboard, build_reference_hierarchy, reference_cluster
from tests.console.screenshot import SCREENSHOT
from tests.support import reset_guard

IN_TUTORIAL = ("error", "extend", "draft")


def main(directory: str = "", language: str = "en", width: str = "1100") -> None:
    """Build the reference hierarchy, and save the open dialog or the page at each step."""
    reset_guard.cover()
    with (
        tempfile.TemporaryDirectory() as home,
        reference_cluster(Path(home)) as cluster,
        launch_browser() as browser,
    ):
        viewport = {"width": int(width), "height": 860 if directory else 1000}
        page = ConsolePage(browser, cluster, "administrator", locale=language, viewport=viewport).page

        def save(name: str) -> None:
            if directory or name in IN_TUTORIAL:
                path, dialog = (
                    Path(directory or SCREENSHOT.parent, f"build-{name}.png"),
                    page.locator("dialog"),
                )
                page.wait_for_selector("body:not(.stale)")
                if dialog.count():
                    dialog.screenshot(path=path, animations="disabled")
                else:
                    page.screenshot(path=path, animations="disabled", full_page=True)

        build_reference_hierarchy(Keyboard(page, language), save)


if __name__ == "__main__":
    main(*sys.argv[1:])
