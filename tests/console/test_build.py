"""Browser tests for the Configuration screen, against real agents."""

from __future__ import annotations

import tomllib

import pytest

from tests.console.browser_pages import ConsolePage, page_problems
from tests.console.reference_cluster import (
    HIERARCHY,
    Keyboard,
    build_reference_hierarchy,
    reference_cluster,
)
from tests.support.messages import english
from tests.support.waiting import wait_until

MARKUP = '<img src=x onerror="document.title=1"> "quoted" \\ # not a comment'


@pytest.fixture
def cluster(tmp_path):
    with reference_cluster(tmp_path) as running:
        yield running


@pytest.mark.parametrize(
    ("language", "checks_layout"),
    [
        pytest.param("en", False, marks=pytest.mark.slow),
        pytest.param("ja", True, marks=pytest.mark.long),
    ],
)
@pytest.mark.timeout(600)
def test_reference_hierarchy_is_built_by_keyboard_without_toml(cluster, browser, language, checks_layout):
    window = ConsolePage(browser, cluster, "administrator", locale=language)
    problems = []

    def look(name):
        if checks_layout:
            window.page.set_viewport_size({"width": 320, "height": 800})
            if window.page.evaluate(
                "[...document.querySelectorAll('dialog')].some(d => d.scrollWidth > d.clientWidth)"
            ):
                problems.append(f"the dialog of {name} is too wide")
            problems.extend(page_problems(window, name, check_accessibility=True))

    build_reference_hierarchy(Keyboard(window.page, language), look)
    window.page.close()
    assert problems + window.errors == []
    for text in cluster.files():
        assert text.startswith(cluster.text)
        assert tomllib.loads(text)["hierarchy"] == {"groupware": HIERARCHY}
    assert cluster.running == {("db-01", tag) for tag in HIERARCHY["resource"]}


def open_configuration(browser, cluster):
    window = ConsolePage(browser, cluster, "administrator")
    window.go_to("configuration")
    return window, Keyboard(window.page)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_text_stays_text_and_stale_draft_is_refused(cluster, browser):
    window, user = open_configuration(browser, cluster)
    user.open("add-hierarchy")
    user.fill({"*": "app", "nodes": ["db-01"]})
    user.confirm()
    window.wait_for("the hierarchy has no resources")
    user.open("add-resource", "app")
    user.fill({"*": "web", "kit": "generic", "id": "web", "restore": "/a", "remove": "/b", "info": MARKUP})
    user.confirm()
    user.open("review")
    assert "<img src=x" in window.page.inner_text(".diff")
    assert window.page.locator("img").count() == 0
    user.confirm("apply")
    window.wait_for(english("page.draft-unchanged"))

    late, late_user = open_configuration(browser, cluster)
    late_user.open("edit", "web")
    late_user.fill({"check_failures": 7})
    late_user.confirm()

    user.open("edit", "web")
    assert window.page.locator("[name=info]").count() == 0  # The value may be a secret.
    user.fill({"check_failures": 5})
    for _ in range(3):
        window.page.keyboard.press("Escape")
    window.wait_for(english("page.discard-edits"))
    user.press(english("page.keep-editing"))
    user.confirm()
    user.open("review")
    assert window.page.locator(".diff :is(ins, del)").all_inner_texts() == ["+check_failures = 5\n"]
    user.confirm("apply")
    window.wait_for(english("page.draft-unchanged"))
    window.page.close()

    late.wait_for(english("page.draft-outdated"))
    late_user.open("review")
    with late.page.expect_response("**/config/apply") as response:
        late_user.confirm("apply")
    assert response.value.status == 409
    late.page.close()
    assert window.errors == []
    for text in cluster.files():
        resource = tomllib.loads(text)["hierarchy"]["app"]["resource"]["web"]
        assert (resource["info"], resource["check_failures"]) == (MARKUP, 5)


APP = """[hierarchy.app]
nodes = ["db-01"]
[hierarchy.app.resource.web]
kit = "generic"
id = "web"
node.db-01 = { restore = "/a", remove = "/b" }
health-check = { check = "command", command = ["/bin/true", ""] }
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_form_neither_changes_other_values_nor_hides_an_error(cluster, browser):
    window = ConsolePage(browser, cluster, "administrator")
    page, user, held = window.page, Keyboard(window.page), {}
    active = {"digest": "1", "text_digest": "old", "text": cluster.text + APP}
    page.route("**/v1/config", lambda route: route.fulfill(json=active), times=1)
    page.route("**/v1/config/plan", lambda route: route.fulfill(json={"hierarchies": [], "remarks": []}))
    page.route("**/v1/config/apply", lambda route: route.abort())
    window.go_to("configuration")
    page.wait_for_selector("#draft")

    # Another administrator's change is loaded while the form for the old text is still opening.
    window.go_to("nodes")
    page.route("**/v1/config", lambda route: held.update(config=route), times=1)
    page.route("**/v1/config/form", lambda route: held.update(form=route), times=1)
    window.go_to("configuration")
    user.press(f"{user.text('edit')}… web")
    wait_until(lambda: page.evaluate("true") and len(held) == 2)  # The call lets the routes' handlers run.
    added = '[hierarchy.app.resource.added]\nkit = "systemd"\nunit = "added.service"\n'
    held["config"].fulfill(json=active | {"text_digest": "new", "text": active["text"] + added})
    page.get_by_role("rowheader", name="added").wait_for()
    held["form"].continue_()
    user.fill({"check_failures": 5})
    user.confirm()
    user.open("review")
    with page.expect_request("**/v1/config/apply") as request:
        user.confirm("apply")
    sent = request.value.post_data_json
    web = tomllib.loads(sent["text"])["hierarchy"]["app"]["resource"]["web"]
    found = {"base": sent["instead_of"], "command": web["health-check"]["command"]}

    user.open("edit", "app")
    user.fill({"nodes": ["db-01", "db-02"]})
    user.confirm()
    user.open("dependencies", "web")
    with page.expect_response("**/v1/config/edit"):
        user.press(user.text("save-to-draft"))
    page.wait_for_selector("form:not([aria-busy=true])")
    found["shows_error"] = "restore" in page.inner_text("dialog")
    page.close()
    assert found == {"base": "old", "command": ["/bin/true", ""], "shows_error": True}


@pytest.mark.long
def test_comm_path_is_added_edited_and_deleted_in_the_draft(cluster, browser):
    window, user = open_configuration(browser, cluster)
    page = window.page
    user.open("add-path")
    page.wait_for_selector("datalist option", state="attached")
    assert page.locator("[id='field-db-02-list'] option").all_text_contents() == ["eth0", "eth1"]
    user.fill({"*": "third", "db-01": "127.92.3.1", "db-02": "127.92.3.2", "priority": 3})
    page.keyboard.press("Enter")
    page.wait_for_selector("dialog", state="detached")
    user.open("edit", "third")
    user.fill({"db-02": "127.92.3.9"})
    user.confirm()
    window.wait_for("db-01 127.92.3.1, db-02 127.92.3.9")
    user.open("delete", "eni-2")
    user.confirm("delete-from-draft")
    page.wait_for_selector("#draft:focus")
    assert page.locator(".build tbody th").all_inner_texts() == ["eni-1", "third"]
    user.open("discard")
    user.confirm("discard")
    window.wait_for(english("page.draft-unchanged"))
    assert page.locator(".build tbody th").all_inner_texts() == ["eni-1", "eni-2"]
    page.close()
    assert (window.errors, cluster.files()) == ([], [cluster.text] * 2)
