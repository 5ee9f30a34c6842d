"""Browser test for the list of backups in the details of a mirror."""

import pytest

from agent.api.reports.backup_view import Backup
from tests.api.mirror_reports import TAG, mirrored
from tests.console.browser_pages import ConsolePage, page_problems

pytestmark = pytest.mark.slow


def test_details_of_a_mirror_list_its_backups_with_age_and_last_test(node, browser):
    common = {"region": "ap-northeast-3", "taken_time": mirrored().time - 3.5 * 3_600, "snapshots": {}}
    name = "groupware-20270115T030000Z-5f0c21ab"
    node.agent.statuses = [mirrored("db-01", "db-02")]
    node.agent.backups = [
        Backup(id="snap-new", hierarchy="groupware", state="pending", **common),
        Backup(id="snap-old", hierarchy="groupware", state="complete", kept_because="locked", **common),
        Backup(id=name, hierarchy="groupware", state="complete", tested_time=1, test_passed=False, **common),
        Backup(id="snap-other", hierarchy="other", state="complete", **common),
    ]
    window = ConsolePage(browser, node, "guest", locale="en-GB")
    window.page.get_by_role("button", name=TAG, exact=True).click()
    rows = window.page.locator("dialog tbody tr")
    rows.first.wait_for()
    pending, kept, tested = rows.all_inner_texts()
    assert "Locked in EBS" in kept
    assert "In progress" in pending
    assert all(text in tested for text in (name, "ap-northeast-3", "3 h", "Complete", "Failed")), tested
    problems = list(page_problems(window, "backups", check_accessibility=True))
    window.page.close()
    assert problems + window.errors == []
