"""Browser tests of the topology view: the states that its model derives, and the page that draws them."""

import json
import shlex
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest

from agent.api.reports import AnswerReport, StatusReport
from agent.api.reports.pools import InstanceView, PoolShown
from agent.api.reports.topology import TopologyReport
from agent.api.transport.tokens import Role
from agent.decoding import convert
from agent.health.verdict import with_verdicts
from tests.api.pool_reports import managed_pool
from tests.console import topology_scenes as scenes
from tests.console.browser_pages import LANGUAGES, THEMES_AND_LANGUAGES, ConsolePage, open_page, page_problems
from tests.console.conftest import Node
from tests.console.topology_scenes import TABLES, Scene, build_scene
from tests.health.verdict_cases import CASES
from tests.support.messages import english

pytestmark = [pytest.mark.exhaustive, pytest.mark.slow]

Model = Callable[[Scene], dict[str, Any]]
MIRROR = "mirror:data:db-02"
BUILD = (
    "async (json) => JSON.stringify((await import('./topology-model.js')).buildTopology(JSON.parse(json)))"
)
FAULTS = [  # Each fault, the size of its cluster, and the element that must be named first, with its text.
    (scenes.node_lost, 2, "node:db-02", "lost"),
    (scenes.node_lost, 16, "node:db-02", "lost"),
    (scenes.path_down, 2, "path:eni-1", "down"),
    (scenes.path_down, 5, "path:eni-1", "down at db-02"),
    (scenes.path_down_between_peers, 5, "path:eni-1", "down for db-02 ↔ db-03"),
    (scenes.arbiter_unreachable, 2, "arbiter:", "unreachable from db-01"),
    (scenes.backends_down, 2, "balancer:lb", "0 of 3 backends healthy"),
    (scenes.last_backend_down, 2, "backend:lb:10.0.3.23:8080", "down"),
    (scenes.resyncing, 2, "mirror:data:db-02", "43 % resynced, 8 min 38 s remaining"),
    (scenes.writes_stalled, 2, "mirror:data:db-02", "writes stalled for 4.2 s"),
    (scenes.route_astray, 2, "node:db-01", "route-vip failed"),
]


@pytest.fixture
def model(node: Node, browser: Any) -> Iterator[Model]:
    """Return a function that runs the model on a scene, without rendering it."""
    page = open_page(browser, node.url, locale="en-GB")
    page.wait_for_selector("h1")
    yield lambda scene: json.loads(page.evaluate(BUILD, json.dumps(scene)))
    page.close()


def states(topology: dict[str, Any]) -> dict[str, str]:
    return {element["id"]: element["state"] for element in topology["elements"]}


def show(node: Node, scene: Scene) -> None:
    """Make the fake agent report `scene`."""
    node.agent.topology_report = convert(scene["topology"], TopologyReport)
    details = scene["mirrors"][0]["nodes"]["db-01"]["details"] | scene["pools"][0]["nodes"]["db-01"]
    response = AnswerReport(accepted=True, text=json.dumps(details))
    node.agent.details = dict.fromkeys(scene["status"]["hierarchies"][0]["nodes"], response)
    node.agent.statuses = [convert(scene["status"], StatusReport)]


def test_model_names_cause_first(model: Model) -> None:
    for count in (2, 5, 16):
        assert set(states(model(build_scene(count))).values()) == {"ok", "idle"}
    for fault, count, element, text in FAULTS:
        first = model(build_scene(count, fault))["faults"][0]
        assert (first["id"], first["text"]) == (element, text)
    lost = model(build_scene(5, scenes.node_lost))
    assert lost["mirrors"][0]["text"] == english("page.leg-unreachable")
    assert [(path["state"], path["taps"]["db-02"]) for path in lost["paths"]] == [("ok", "unknown")] * 2
    taps = model(build_scene(5, scenes.path_down))["paths"][1]["taps"]
    assert {node: state for node, state in taps.items() if state != "ok"} == {"db-02": "failed"}


def test_model_shows_unknown_without_evidence(model: Model) -> None:
    scene = build_scene(2)
    assert set(states(model(scene | {"stale": True})).values()) == {"unknown"}
    bare = model({"status": scene["status"]})
    assert [zone["name"] for zone in bare["zones"]] == [""]
    assert states(bare)["mirror:data:db-02"] == states(bare)["balancer:lb"] == "unknown"

    outdated = states(model(scene | {"status": build_scene(2, scenes.node_lost)["status"]}))
    assert outdated["mirror:data:db-02"] == outdated["path:eni-0"] == "unknown"

    hierarchy = scene["status"]["hierarchies"][0]
    hierarchy["resources"][1]["nodes"]["db-01"]["state"] = "ISU"  # The check of the routes got no response.
    scene["topology"]["arbiter_responded"] = False
    unchecked = states(model(scene))
    assert unchecked[f"route:route-vip:{TABLES[0]}"] == unchecked["arbiter:"] == "unknown"


def test_model_reports_no_fault_from_reports_that_predate_status(model: Model) -> None:
    returned = build_scene(5) | {"topology": build_scene(5, scenes.node_lost)["topology"]}
    assert model(returned)["faults"] == []
    moved = build_scene(2, scenes.route_read_before_update)
    moved["topology"]["addresses"][1]["read_by"] = "db-02"
    assert states(model(moved))[f"route:route-vip:{TABLES[1]}"] == "unknown"


def describe(model: Model, scene: Scene, element_id: str) -> tuple[str, str]:
    (element,) = (element for element in model(scene)["elements"] if element["id"] == element_id)
    return element["state"], element["text"]


def with_leg(*changes: Callable[[Scene], None], **leg: Any) -> Scene:
    """Return a scene of two nodes in which the source reports `leg` for db-02."""
    return build_scene(
        2, *changes, lambda scene: scene["mirrors"][0]["nodes"]["db-01"]["details"]["legs"][0].update(leg)
    )


def target_blank(scene: Scene) -> None:
    scene["mirrors"][0]["nodes"]["db-02"] = {"holds": "blank"}


def target_silent(scene: Scene) -> None:
    scene["mirrors"][0]["nodes"]["db-02"] = {"trouble": "no response within 1.5 s"}


def asynchronous(scene: Scene) -> None:
    scene["mirrors"][0]["nodes"]["db-01"]["details"]["mode"] = "async"


def starting(scene: Scene) -> None:
    hierarchy = scene["status"]["hierarchies"][0]
    hierarchy["nodes"]["db-01"]["phase"] = "starting"
    for resource in hierarchy["resources"][:3]:
        resource["nodes"]["db-01"]["state"] = "OSU"


def start_failed(scene: Scene) -> None:
    starting(scene)
    scene["status"]["hierarchies"][0]["resources"][3]["nodes"]["db-01"]["state"] = "OSF"


def test_model_shows_replica_as_healthy_only_with_recent_evidence_from_both_ends(model: Model) -> None:
    scene = build_scene(2)
    assert describe(model, scene, MIRROR) == ("ok", "in sync")
    assert describe(model, scene | {"mirrorsOutdated": True}, MIRROR) == ("unknown", "last known: in sync")
    for state in ("in-sync", "copying"):
        scene = with_leg(target_silent, state=state)
        assert describe(model, scene, MIRROR) == ("unknown", english("page.leg-no-response"))


def test_model_does_not_call_asynchronous_replica_in_sync(model: Model) -> None:
    scene = with_leg(asynchronous, lag_s=1.2)
    assert describe(model, scene, MIRROR) == ("ok", f"{english('page.leg-async')}, lag 1.2 s")


def test_model_tells_first_connection_of_new_source_from_detached_replica(model: Model) -> None:
    for expected, scene in (
        ("busy", build_scene(2, starting) | {"mirrors": []}),
        ("busy", with_leg(starting, state="dropped", lag_s=None)),
        ("busy", with_leg(starting, state="unreachable", lag_s=1.5)),
        ("busy", with_leg(state="dropped", lag_s=2.3)),
        ("failed", with_leg(state="unreachable", lag_s=2.3)),
        ("busy", with_leg(target_blank, state="dropped", lag_s=29.0)),
        ("failed", with_leg(target_blank, state="unreachable", lag_s=29.0)),
        ("failed", with_leg(starting, state="dropped", lag_s=20.0)),
        ("failed", with_leg(starting, state="refused", lag_s=1.5)),
        ("failed", with_leg(starting, scenes.node_lost, state="dropped", lag_s=1.5)),
        ("failed", with_leg(state="dropped", lag_s=0.5, last_resync={"kind": "union"})),
        ("unknown", build_scene(2, start_failed) | {"mirrors": []}),
    ):
        assert describe(model, scene, MIRROR)[0] == expected, scene["mirrors"]


def test_model_tells_route_that_is_being_switched_from_wrong_route(model: Model) -> None:
    route, earlier = f"route:route-vip:{TABLES[1]}", scenes.route_read_before_update
    switching = ("busy", english("page.topo-route-moving", owner="db-01"))
    astray = ("failed", "points at db-02, not at db-01")
    assert describe(model, build_scene(2, earlier, starting), route) == switching
    assert describe(model, build_scene(2, earlier), route) == switching
    assert describe(model, build_scene(2, scenes.route_astray), route) == astray
    assert describe(model, build_scene(2, starting, scenes.route_astray), route) == astray
    assert describe(model, build_scene(2, earlier, start_failed), route)[0] == "unknown"
    unchecked = build_scene(2, earlier)  # No check would ever end the transition.
    unchecked["status"]["hierarchies"][0]["resources"][1]["checked"] = False
    assert describe(model, unchecked, route) == astray


def test_model_calls_no_node_standby_while_service_has_no_owner(model: Model) -> None:
    scene = build_scene(2)
    assert model(scene)["nodes"][1]["text"] == english("page.role-fit")
    scene["status"]["hierarchies"][0]["owner"] = None
    assert model(scene)["nodes"][1]["text"] == english("page.role-idle")


def test_model_lists_lost_worker_whose_instance_was_reassigned(model: Model) -> None:
    def faults(replacement: str, *others: Callable[[Scene], None]) -> list[str]:
        instances = [
            InstanceView(node="app-01", belongs=False, state="lost"),
            InstanceView(node="app-02", belongs=True, state="up"),
            InstanceView(node="app-03", belongs=True, state=replacement),
        ]
        pool = PoolShown(name="app", mode="automatic", least=2, most=2, instances=instances)
        scene = build_scene(2, *others) | {"instances": [msgspec.to_builtins(pool)]}
        scene["status"]["pools"] = ["app"]
        scene["status"]["health"]["services"]["app"] = "healthy"
        return [element["id"] for element in model(scene)["faults"]]

    assert faults("up") == ["instance:app:app-01"]
    assert faults("down") == ["instance:app:app-01", "pool:app"]
    assert faults("up", scenes.last_backend_down)[0] == "instance:app:app-01"


def test_model_omits_vote_of_arbiter_for_former_owner(model: Model) -> None:
    scene = build_scene(2)
    vote = scene["status"]["hierarchies"][0]["authority"]["votes"]["(arbiter)"]
    for term, wires in ((2, []), (4, [{"node": "db-02"}])):  # The owner is db-01, in term 3.
        vote |= {"candidate": "db-02", "term": term}
        assert model(scene)["voting"][0]["wires"] == wires


def test_model_quotes_names_in_commands(model: Model) -> None:
    tag = "Sato's $(data)"
    scene = json.loads(json.dumps(build_scene(2)).replace('"data"', json.dumps(tag)))
    command = model(scene)["mirrors"][0]["actions"][-1]["text"]
    assert command == shlex.join(["kage", "mirror", "status", tag])


def test_model_accepts_every_verdict(model: Model) -> None:
    for name, case in CASES.items():
        topology = model({"status": msgspec.to_builtins(with_verdicts(case.report))})
        assert all(element["text"] and element["state"] for element in topology["elements"]), name


@pytest.mark.parametrize(("theme", "language"), THEMES_AND_LANGUAGES)
def test_large_broken_cluster_fits_and_is_accessible(
    node: Node, browser: Any, theme: str, language: str
) -> None:
    show(node, build_scene(16, scenes.node_lost, scenes.last_backend_down, scenes.route_astray))
    window = ConsolePage(browser, node, color_scheme=theme, locale=language)
    window.go_to("topology")
    for kind in ("backend", "route", "mirror"):
        window.page.wait_for_selector(f".is-failed[data-id^='{kind}:']")
    problems = list(page_problems(window, "topology", check_accessibility=True))
    window.page.wait_for_selector(".topo-wires .is-failed", state="attached")
    window.page.click("[data-id='node:db-03']")
    problems += page_problems(window, "details", check_accessibility=True)
    window.page.close()
    assert problems + window.errors == []


@pytest.mark.parametrize("language", LANGUAGES)
def test_header_shows_every_screen_and_sign_out_beside_language(
    node: Node, browser: Any, language: str
) -> None:
    show(node, build_scene(2))
    window = ConsolePage(browser, node, "administrator", locale=language)
    for width in (320, 390, 570, 870, 1190):
        window.page.set_viewport_size({"width": width, "height": 800})
        boxes = [link.bounding_box() for link in window.page.locator(".top nav a").all()]
        assert max(box["x"] + box["width"] for box in boxes) <= width
        switch, sign_out = (button.bounding_box() for button in window.page.locator(".top button").all())
        assert abs(switch["y"] - sign_out["y"]) < switch["height"] / 2, width
        assert not window.too_wide, width
    window.page.close()


@pytest.mark.parametrize("role", ["guest", "operator"])
def test_key_press_opens_live_details_with_actions_of_role(node: Node, browser: Any, role: Role) -> None:
    show(node, build_scene(2))
    window = ConsolePage(browser, node, role, locale="en-GB")
    window.go_to("topology")
    page, backend = window.page, "[data-id='backend:lb:10.0.3.23:8080']"
    page.press(backend, "Enter")
    show(node, build_scene(2, scenes.last_backend_down))
    reason = "(hidden from guests)" if role == "guest" else "Connection refused"
    page.locator("dialog").get_by_text(reason).wait_for()
    assert page.locator(".topo-buttons button").all_inner_texts() == (
        ["Drain…"] if role == "operator" else []
    )
    if role == "operator":
        page.click(".topo-buttons button")
        window.wait_for("kage drain 10.0.3.23:8080")
    page.keyboard.press("Escape")
    page.wait_for_selector(f"{backend}:focus")
    page.close()
    assert window.errors == []


@pytest.mark.parametrize("role", ["guest", "operator"])
def test_click_on_instance_opens_details_with_actions_of_role(node: Node, browser: Any, role: Role) -> None:
    scene = build_scene(2)
    scene["status"]["pools"] = ["shop"]
    node.agent.pool_snapshots = [[managed_pool()]]
    show(node, scene)
    window = ConsolePage(browser, node, role, locale="en-GB")
    window.go_to("topology")
    page = window.page
    page.click("[data-id='instance:shop:app-04']")
    page.locator("dialog").get_by_text("app-04$ systemctl status kagemusha").wait_for()
    assert page.locator(".topo-buttons button").count() == 0  # The lost worker has no instance to stop.
    page.keyboard.press("Escape")
    page.wait_for_selector("dialog", state="detached")
    page.click("[data-id='instance:shop:app-01']")
    page.locator("dialog").get_by_text("2210 MiB").wait_for()
    assert page.locator(".topo-buttons button").all_inner_texts() == (
        ["Stop on app-01…"] if role == "operator" else []
    )
    if role == "operator":
        page.click(".topo-buttons button")
        window.wait_for("kage pool stop shop --node app-01")
    page.close()
    assert window.errors == []
