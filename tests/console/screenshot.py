"""Generates docs/images/console.png from the running demo, zoomed to the demo's failover.

Run it with `python -m tests.console.screenshot`. It needs `make setup-slow`, and a Japanese font for the
language button, such as Debian's fonts-ipafont-gothic.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.console.browser_pages import PAGE_TIMEOUT_S, launch_browser, open_page

SCREENSHOT = Path(__file__).parents[2] / "docs/images/console.png"
KAGE = (sys.executable, "-m", "agent.cli.main")
USER = "on-call"


def save_screenshot(link: str) -> None:
    """Sign in with `link`, zoom to the last outage, and save the screenshot."""
    with launch_browser() as browser:
        page = open_page(browser, link, viewport={"width": 1280, "height": 1000}, locale="en-GB")
        page.locator(".zoom button").last.click()
        page.get_by_text("took over").first.wait_for()
        page.wait_for_selector("body:not(.stale)")
        page.screenshot(path=SCREENSHOT, animations="disabled")


def main() -> None:
    """Run the demo until its failover is over, and take the screenshot of its console."""
    with subprocess.Popen((*KAGE, "demo", "--console", "--json"), stdout=subprocess.PIPE) as demo:
        try:
            assert demo.stdout is not None
            environment = {**os.environ, **json.loads(demo.stdout.readline())["environment"]}
            argv = (*KAGE, "console", "--user", USER, "--json")
            link = subprocess.check_output(argv, env=environment, timeout=PAGE_TIMEOUT_S)
            save_screenshot(json.loads(link)["address"])
        finally:
            demo.terminate()


if __name__ == "__main__":
    main()
