"""Prints the headline, the fault and the first screen of a console as JSON, and optionally saves screenshots.

Run it in a node's network namespace with `python -m tests.apps.on_call.browser LINK [DIRECTORY]`.
"""

import json
import shutil
import sys
from pathlib import Path

from playwright.sync_api import sync_playwright

TIMEOUT_S = 90
SCREENS = {"phone": (390, 844), "desktop": (1440, 900)}


def main() -> None:
    link, *directories = sys.argv[1:]
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        page = browser.new_page(locale="en-GB")
        page.set_default_timeout(TIMEOUT_S * 1_000)
        page.goto(link)
        page.wait_for_selector("body:not(.stale) #headline")
        texts = {"headline": page.inner_text("#headline"), "screen": page.inner_text("body")}
        texts["fault"] = "\n".join(page.locator(".fault").all_inner_texts())
        for directory in directories:
            for name, (width, height) in SCREENS.items():
                page.set_viewport_size({"width": width, "height": height})
                page.screenshot(path=Path(directory, f"console-{name}.png"), animations="disabled")
        browser.close()
    print(json.dumps(texts))


if __name__ == "__main__":
    main()
