"""Browser tests for the Configuration screen, against real agents.

Set KAGE_PICTURES to a directory to save screenshots there.
"""

import os
import tomllib

import pytest

from agent.core.text.phrases import message
from agent.i18n import texts
from agent.reconfig.addresses import taken
from agent.reconfig.addresses.survey import AddressUse
from recovery_kits.ip import IpKit
from recovery_kits.registry import kits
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


def layout_problems(window, name):
    """Yield the overflows and the accessibility violations of the page and of its open dialog."""
    window.page.set_viewport_size({"width": 320, "height": 800})
    if window.page.evaluate(
        "[...document.querySelectorAll('dialog')].some(d => d.scrollWidth > d.clientWidth)"
    ):
        yield f"the dialog of {name} is too wide"
    yield from page_problems(window, name, check_accessibility=True)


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
            problems.extend(layout_problems(window, name))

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
    late.wait_for("your change is based on an outdated configuration")
    assert late.page.is_disabled("dialog .main")
    late.page.close()
    assert window.errors == []
    for text in cluster.files():
        resource = tomllib.loads(text)["hierarchy"]["app"]["resource"]["web"]
        assert (resource["info"], resource["check_failures"]) == (MARKUP, 5)


SCRIPT = {"kit": "generic", "restore": "/a", "remove": "/b"}


def hierarchy_toml(name):
    table = "".join(f'{key} = "{value}"\n' for key, value in {**SCRIPT, "id": name}.items())
    return f'[hierarchy.{name}]\nnodes = ["db-01", "db-02"]\n[hierarchy.{name}.resource.{name}-app]\n{table}'


@pytest.mark.long
@pytest.mark.parametrize("language", ["en", "ja"])
@pytest.mark.timeout(600)
def test_forms_guide_a_change_and_its_review_shows_what_clients_notice(tmp_path, browser, language):
    vip = '[hierarchy.web.resource.vip]\nkit = "ip"\naddress = "10.1.0.10/32"\ndevice = "eth0"\n'
    with reference_cluster(tmp_path, hierarchy_toml("web") + vip + hierarchy_toml("db")) as cluster:
        wait_until(lambda: len(cluster.running) == 3, 120)
        window = ConsolePage(browser, cluster, "administrator", locale=language)
        page, user, problems = window.page, Keyboard(window.page, language), []
        window.go_to("configuration")

        def look(name):
            problems.extend(layout_problems(window, name))
            if directory := os.environ.get("KAGE_PICTURES"):
                page.set_viewport_size({"width": 760, "height": 1000})
                page.screenshot(path=f"{directory}/{language}-{name}.png")

        user.open("add-hierarchy")
        user.fill({"*": "new", "nodes": ["db-01"]})
        user.confirm()
        window.wait_for(user.text("hierarchy-empty"))
        user.open("add-resource", "new")
        user.fill({"kit": "generic"})
        page.wait_for_selector("[name=quick_check]:visible")
        assert page.input_value("[name='*']") == "generic-new"
        assert page.get_attribute("#field-restore-help span", "lang") == language
        user.press(user.text("save-to-draft"))
        page.locator("#field-restore-error", has_text=user.text("field-missing")).wait_for()
        look("missing")
        user.fill({"id": "new", "restore": "/a", "remove": "/b"})
        user.confirm()

        user.open("dependencies", "web-app")
        user.fill({"depends_on": ["db-app"]})
        user.press(user.text("save-to-draft"))
        page.wait_for_selector("[name=depends_on][aria-invalid=true]")
        look("refused")
        user.press(user.text("wait-instead", names="db"))
        page.wait_for_selector("dialog", state="detached")
        user.open("delete", "vip")
        user.confirm("delete-from-draft")
        user.open("review")
        page.wait_for_selector("dialog .main:enabled")
        effects = dict(text.split("\n", 1) for text in page.locator(".effect").all_inner_texts())
        lost = message("clients-lose-resource", hierarchy="web", tag="vip")
        assert texts(language).render(lost) in effects["web"]
        assert user.text("plan-no-outage") in effects["db"]
        assert user.text("plan-no-clients") in effects["new"]
        look("review")
        user.press(user.text("keep-editing"))

        user.open("dependencies", "db-app")
        user.fill({"depends_on": ["generic-new"]})
        user.confirm()
        window.wait_for(user.text("join-done", absorbed="new", name="db"))
        look("joined")
        user.open("review")
        user.confirm("apply")
        window.wait_for(user.text("draft-unchanged"))
        wait_until(lambda: {tag for _, tag in cluster.running} == {"web-app", "db-app", "generic-new"})
        page.close()
        hierarchies = tomllib.loads(cluster.files()[1])["hierarchy"]
    assert (list(hierarchies), hierarchies["web"]["waits_for"]) == (["web", "db"], ["db"])
    assert problems + window.errors == []


@pytest.mark.parametrize(
    "language", [pytest.param("en", marks=pytest.mark.slow), pytest.param("ja", marks=pytest.mark.long)]
)
@pytest.mark.timeout(600)
def test_taken_address_is_refused_at_its_field_until_it_is_confirmed(
    tmp_path, browser, monkeypatch, language
):
    def survey(queries, _own_address):
        gateway = AddressUse(device="eth0", mac="02:00:00:00:00:01")
        addresses = {query.interface.partition("/")[0] for query in queries}
        return dict.fromkeys(addresses & {"10.1.0.1"}, gateway)

    monkeypatch.setattr(taken, "survey_host", survey)
    in_use = message("mistake-vip-in-use", mac="02:00:00:00:00:01", address="10.1.0.1", device="eth0")
    reason = texts(language).render(in_use)[1:]  # The review starts it with a capital.
    with reference_cluster(tmp_path, hierarchy_toml("web")) as cluster:
        monkeypatch.setattr(kits()["ip"], "answers_on", IpKit.answers_on)
        window = ConsolePage(browser, cluster, "administrator", locale=language)
        page, user = window.page, Keyboard(window.page, language)
        window.go_to("configuration")
        user.open("add-resource", "web")
        user.fill({"kit": "ip", "address": " 10.1.0.1/32", "device": "eth0"})
        user.press(user.text("save-to-draft"))
        page.locator("#field-address-error", has_text=reason).wait_for()
        user.press(user.text("take-address"))
        page.wait_for_selector("dialog", state="detached")

        user.open("edit", "ip-web")
        user.fill({"device": "eth1"})
        user.confirm()

        user.open("review")
        page.locator("dialog .lead", has_text=reason).wait_for()
        assert page.is_disabled("dialog .main")
        problems = list(layout_problems(window, "taken address")) if language == "ja" else []
        page.get_by_label(user.text("take-addresses")).check()
        user.confirm("apply")
        wait_until(lambda: ("db-01", "ip-web") in cluster.running)
        page.close()
    assert problems + window.errors == []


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
    plan = {"hierarchies": [], "remarks": [], "interruptions": []}
    page.route("**/v1/config/plan?*", lambda route: route.fulfill(json=plan))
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
        user.press(user.text("apply"))
    page.locator("dialog .error", has_text=user.text("unanswered")).wait_for()
    user.press(user.text("keep-editing"))
    page.wait_for_selector("dialog", state="detached")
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
