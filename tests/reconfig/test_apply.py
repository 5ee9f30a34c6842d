"""Tests cluster-wide apply, which activates a configuration on all nodes or on none, and drift detection."""

import asyncio
import gc
import weakref
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.config.edit import with_node, with_replacement_host
from agent.config.load import digest_of
from agent.core.identity_conflicts import fingerprints_to_report
from agent.core.text.phrases import message
from agent.daemon.main import build_reloader
from agent.i18n import in_english
from agent.reconfig.apply import CONFIGURATION, VALIDATE_TIMEOUT_S
from agent.reconfig.drift import DRIFT_AFTER_S
from agent.reconfig.startup import select_startup_config
from agent.runtime.request_status import Status
from tests.support.in_process_agent import ME, NAME, PEER, make_agent, notices_of_kind, running
from tests.support.in_process_pair import DEAD_AFTER, WEB, running_node, running_pair, text, until_b_stands_by
from tests.support.messages import english, fields, shows
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

__all__ = ["text"]


@pytest.fixture
def compared_by_hand(monkeypatch: pytest.MonkeyPatch) -> None:
    """Suppress the agents' periodic comparison of configurations, so that only the test triggers it."""
    monkeypatch.setattr("agent.reconfig.apply.POLL_INTERVAL_S", 600.0)


@on_loop
async def test_apply_activates_and_writes_configuration_on_every_node(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        before = a.digest
        would = await a.coordinator.apply(text + WEB, dry_run=True)
        assert would.accepted, would.text
        assert f"b: {english('would-add', tags='web')}" in would.text
        assert (a.digest, b.digest) == (before, before)
        result = await a.coordinator.apply(text + WEB, dry_run=False)
        assert result.accepted, result.text
        assert result.text.startswith(f"{english('apply-version', number=2)}\na, b: ")
        assert shows(result.text.splitlines()[1], "config-activated")
        assert a.digest == b.digest != before
        assert a.file.read_text() == b.file.read_text() == text + WEB
        for each in (a, b):
            newest = each.coordinator.versions.newest
            assert newest is not None
            assert (newest.number, newest.node, newest.applied) == (2, "a", True)


@on_loop
async def test_dry_run_and_apply_report_only_new_warnings(tmp_path: Path, text: str) -> None:
    unwise = f'{text}{WEB}check_interval = "5s"\n'
    warning = "\nwarning: The resource web has no health check, so its check_interval is ignored."
    async with running_pair(tmp_path, text) as (a, _):
        for dry_run in (True, False):
            result = await a.coordinator.apply(unwise, dry_run=dry_run)
            assert result.accepted, result.text
            assert result.all_text.endswith(warning)
        known = await a.coordinator.apply(f"{unwise}# the same", dry_run=False)
        assert fields(known, "apply-replaces").items() >= {"number": 2, "node": "a"}.items(), (
            "a colleague may have made it"
        )
        assert known.warnings == (), "only the change that brings it is warned of"


@on_loop
async def test_every_way_to_replace_the_file_names_a_lost_record(tmp_path: Path, text: str) -> None:
    comment = "# Virtual IP for `kage protect`: 10.1.0.10"
    async with running_pair(tmp_path, text) as (a, b):
        assert (await a.coordinator.apply(f"{text}{comment}\n", dry_run=False)).warnings == ()
        needs_restart = text.replace(f'"{DEAD_AFTER}"', '"11s"')
        results = [await a.coordinator.apply(new, dry_run=True) for new in (text, text + WEB, needs_restart)]
        results.append(await a.coordinator.apply(text, dry_run=False))
        for result in results:
            assert result.status is Status.DONE, result.text
            assert result.all_text.endswith(comment)
        await a.coordinator.apply(f"{text}{comment}\n", dry_run=False)
        for node in (a, b):
            node.file.write_text(text)
        assert (await a.reloader.reload()).all_text.endswith(comment)
        await b.reloader.handle_file_change()
        await until(
            lambda: any(comment in entry.notice.text for entry in notices_of_kind(b.agent, "config-loaded"))
        )


@on_loop
async def test_comment_becomes_a_key_without_warning_restart_or_drift(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, f"{text}# Virtual IP for `kage protect`: 10.1.0.10\n") as (a, b):
        result = await a.coordinator.apply(
            text.replace("[cluster]\n", '[cluster]\nvip = "10.1.0.10"\n'), dry_run=False
        )
        assert (result.status, result.warnings, a.digest) == (Status.DONE, (), b.digest), result.text
        assert b.agent.config.records == {"cluster.vip": "10.1.0.10"}


@on_loop
async def test_rejection_by_one_node_cancels_apply_on_all(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        before = a.digest
        lacking = WEB.replace('remove = "/bin/true"', 'remove = "/bin/true"\nnode.b.restore = "/no/such"')
        refused = await a.coordinator.apply(text + lacking, dry_run=False)
        assert not refused.accepted
        assert "b: web: " in refused.text
        assert "a: " not in refused.text
        assert refused.text.endswith(f"\n{english('apply-unchanged')}")
        assert (a.digest, b.digest, b.file.read_text()) == (before, before, text)
        assert (await b.coordinator.apply(text + WEB, dry_run=False)).accepted, (
            "nobody waits for the refused one"
        )


@on_loop
async def test_apply_rejects_stale_base_version(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        read = b.agent.config.text_digest
        assert (await a.coordinator.apply(text + WEB, dry_run=False)).accepted
        for dry_run in (True, False):
            refused = await b.coordinator.apply(f"{text}# mine", dry_run=dry_run, base_digest=read)
            assert not refused.accepted
            assert refused.message == message("apply-stale-version", number=2, node="a")
        assert a.file.read_text() == b.file.read_text() == text + WEB
        again = await b.coordinator.apply(
            f"{text}{WEB}# mine", dry_run=False, base_digest=b.agent.config.text_digest
        )
        assert again.accepted, again.text
        assert shows(again.text, "changed-comments")
        unseen = await a.coordinator.apply(text, dry_run=True, base_digest=digest_of(text + WEB))
        assert not unseen.accepted, "a colleague's comment would be lost"


@on_loop
async def test_rejection_names_submitted_file(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, _):
        refused = await a.coordinator.apply(f"{text}\nkitt = 1\n", dry_run=False, name="new.toml")
        assert not refused.accepted
        assert f"{a.file}" not in refused.text
        assert "new.toml" in refused.text


@on_loop
async def test_apply_fails_promptly_when_peer_stops_during_validation(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        asked = asyncio.Event()

        async def hang(_: bytes) -> bytes:
            asked.set()
            await asyncio.Event().wait()
            return b""

        b.agent.rpc.register(CONFIGURATION, hang)
        applying = asyncio.create_task(a.coordinator.apply(text + WEB, dry_run=False))
        await asked.wait()
        b.agent.stop()
        async with asyncio.timeout(VALIDATE_TIMEOUT_S / 2):
            refused = await applying
        assert "b: the node is unreachable" in refused.text


@on_loop
async def test_change_needing_manual_restart_is_rejected_with_instructions(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        other = text.replace("[cluster]\nname = ", "[cluster]\nname = 'x' #", 1)
        assert other != text
        refused = await a.coordinator.apply(other, dry_run=False)
        assert not refused.accepted
        for each in (a, b):
            assert english("restart-by-hand", steps="", source=each.file).splitlines()[-1] in refused.text
            assert each.file.read_text() == text


@on_loop
async def test_rejected_voter_change_does_not_advise_restart_with_running_services(
    tmp_path: Path, text: str
) -> None:
    three = with_node(text, "c", {"lo1": "127.92.1.3", "lo2": "127.92.2.3"})
    text = three.replace('quorum = "none"', 'quorum = "majority"')
    async with running_pair(tmp_path, text) as (a, _):
        refused = await a.coordinator.apply(
            with_replacement_host(text, PEER, {"lo1": "127.92.1.9"}), dry_run=False
        )
        assert not refused.accepted
        assert f"a: {english('restart-all-by-hand', source=a.file)}" in refused.text
        assert "applications keep running" not in refused.text.lower()
        assert not any(shows(refused.text, id_) for id_ in ("config-used-by-owners", "restart-for-config"))


@on_loop
async def test_apply_does_not_promise_catch_up_for_replaced_host(tmp_path: Path, text: str) -> None:
    async with running_node(tmp_path, ME, text) as a:
        result = await a.coordinator.apply(
            with_replacement_host(text, PEER, {"lo1": "127.92.1.9"}), dry_run=False
        )
        assert result.accepted, result.text
        assert "is unreachable" not in result.text


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (
            lambda text: text.replace('nodes = ["a", "b"]', 'nodes = ["b"]'),
            "the new configuration does not allow a to run the hierarchy",
        ),
        (lambda text: text.replace("hierarchy.app", "hierarchy.shop"), "the new configuration"),
        (lambda text: text.partition("[hierarchy.app]")[0], "the new configuration deletes the hierarchy"),
        (lambda text: with_replacement_host(text, ME, {}), "the new configuration replaces the host of a"),
    ],
    ids=["unextended", "renamed", "deleted", "replaced"],
)
@on_loop
async def test_disruptive_change_is_rejected_even_if_combined_with_restart(
    tmp_path: Path, text: str, change: Callable[[str], str], why: str
) -> None:
    async with running_node(tmp_path, ME, text) as a:
        await until(a.reloader.validator.active_resources)
        other = change(text).replace(f'dead_after = "{DEAD_AFTER}"', 'dead_after = "9s"')
        refused = await a.coordinator.apply(other, dry_run=False)
        assert not refused.accepted
        assert f"a: cannot change app while it is in service on a: {why}" in refused.text
        assert (a.file.read_text(), a.reloader.rolling_restart.pending_config) == (text, None)


@on_loop
async def test_explain_returns_one_explanation_from_each_node(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, _):
        explaining = a.services.explainer
        await until_b_stands_by(a)
        owner, other = sorted(await explaining.collect(NAME), key=lambda each: not each.owns)
        assert (owner.owns, other.owns, other.reason) == (True, False, "owner-runs-it")
        assert {owner.node, other.node} == {"a", "b"}
        assert other.why == "b is a standby; app is active on a"


@on_loop
async def test_version_number_increases_only_when_configuration_changes(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        assert (await a.coordinator.apply(text + WEB, dry_run=False)).text.startswith(
            f"{english('apply-version', number=2)}\n"
        )
        again = await b.coordinator.apply(text + WEB, dry_run=False)
        assert again.accepted
        assert not shows(again.text.partition("\n")[0], "apply-version")
        for by_hand in (text, text + WEB):
            a.file.write_text(by_hand)
            assert (await a.reloader.reload()).accepted
        assert [(each.number, each.applied) for each in a.coordinator.versions.all()] == [
            (1, False),
            (2, True),
            (3, False),
            (4, False),
        ]
        assert [each.number for each in b.coordinator.versions.all()] == [1, 2]


@on_loop
async def test_concurrent_applies_leave_nodes_with_same_configuration(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        other = WEB.replace('id = "y"', 'id = "z"')
        await asyncio.gather(
            a.coordinator.apply(text + WEB, dry_run=False), b.coordinator.apply(text + other, dry_run=False)
        )
        assert a.digest == b.digest


@pytest.mark.usefixtures("compared_by_hand")
@on_loop
async def test_lasting_drift_raises_one_alarm_with_working_rollback_commands(
    tmp_path: Path, text: str
) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        b.file.write_text(text + WEB)
        assert (await b.reloader.reload()).accepted
        await until(lambda: a.agent.comm.peer_info()[PEER].config_digest == b.digest)
        for at_s in (0.0, DRIFT_AFTER_S - 1, DRIFT_AFTER_S, DRIFT_AFTER_S + 1):
            await b.coordinator._compare_with_peers(at_s)
            await a.coordinator._compare_with_peers(at_s)
            assert len(notices_of_kind(a.agent, "config-apart")) == (at_s >= DRIFT_AFTER_S)
        assert not notices_of_kind(b.agent, "config-apart"), "the other one has told it"
        (alarm,) = notices_of_kind(a.agent, "config-apart")
        differs = {"peer": "b", "node": "a", "more": 7, "less": 0, "where": "b"}
        assert fields(alarm, "config-differs").items() >= differs.items()
        apart = fields(alarm, "config-apart")
        to_mine, to_theirs = apart["mine"], apart["its"]
        # Run both rollbacks that the alarm suggests, in turn.
        for member, number in ((b, to_theirs), (a, to_mine)):
            chosen = {version.number: version for version in member.coordinator.versions.all()}[int(number)]
            assert (await member.coordinator.apply(chosen.text, dry_run=False)).accepted
            assert a.digest == b.digest == chosen.digest
        await until(lambda: a.agent.comm.peer_info()[PEER].config_digest == a.digest)
        await a.coordinator._compare_with_peers(DRIFT_AFTER_S + 2)
        assert notices_of_kind(a.agent, "config-apart")[-1].notice.phrase == message(
            "config-same", peer="b", node="a"
        )


@pytest.mark.usefixtures("compared_by_hand")
@on_loop
async def test_drift_blocks_takeover_only_if_resource_identity_differs(tmp_path: Path, text: str) -> None:
    """A different id on the owner means that the resource db may be an entirely different database."""
    other = text.replace('id = "', 'id = "other-', 1)
    async with running_pair(tmp_path, text) as (a, b):
        assert b.agent.node is not None
        in_turn = ((a, text + WEB, ()), (a, other, (NAME,)), (b, other, ()))
        for start_s, (member, changed, unlike) in zip((0.0, 200.0, 400.0), in_turn, strict=True):
            member.file.write_text(changed)
            result = await member.reloader.reload()
            assert result.accepted, result.text
            await until(lambda: b.agent.comm.peer_info()[ME].config_digest == a.digest)
            for at_s in (start_s, start_s + DRIFT_AFTER_S):
                await b.coordinator._compare_with_peers(at_s)
            assert b.agent.node.state.peers[ME].unlike == unlike, changed


@on_loop
async def test_activation_notice_states_version_and_origin(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        assert (await b.coordinator.apply(text + WEB, dry_run=False)).accepted
        a.file.write_text(text)
        assert (await a.reloader.reload()).accepted
        assert [each.notice.text for each in notices_of_kind(a.agent, "config-loaded")] == [
            "Activated configuration version 2, applied from b to all nodes.",
            "Deleted web from the configuration.",
            "Activated configuration version 3 from this node's file.",
        ]


@on_loop
async def test_pending_restart_is_restored_after_agent_is_killed(tmp_path: Path, text: str) -> None:
    longer = text.replace(f'"{DEAD_AFTER}"', '"11s"')
    async with running_pair(tmp_path, text) as (a, _):
        result = await a.coordinator.apply(longer, dry_run=False)
        assert in_english(message("restart-for-config")) in result.text, result.text
        await a.reloader.save_active()
    home = tmp_path / "a"
    beginning = await asyncio.to_thread(select_startup_config, a.file, home / "state", "0.1.0")
    assert (beginning.config.text, beginning.rejection_reason) == (text, "")
    agent = await make_agent(home, beginning.config)
    reloader = build_reloader(agent, beginning)
    async with running(agent):
        await reloader.start()
        assert reloader.rolling_restart.pending_config is not None
        assert reloader.rolling_restart.pending_config.text == longer
        assert not notices_of_kind(agent, "config-refused")


@pytest.mark.usefixtures("compared_by_hand")
@on_loop
async def test_node_that_missed_a_version_cannot_undo_it_without_overwrite(tmp_path: Path, text: str) -> None:
    async with running_node(tmp_path / "a", ME, text) as a:
        assert (await a.coordinator.apply(text + WEB, dry_run=False)).status is Status.DONE
        async with running_node(tmp_path / "b", PEER, text) as b:
            await until(
                lambda: not (a.agent.rpc.unavailable_reason(PEER) or b.agent.rpc.unavailable_reason(ME))
            )
            for base in ("", digest_of(text)):
                stale = await b.coordinator.apply(f"{text}# mine", dry_run=False, base_digest=base)
                assert stale.status is Status.REJECTED
                assert f"a: {english('apply-behind', number=2)}" in stale.text
            assert a.agent.config.text == text + WEB
            forced = await b.coordinator.apply(f"{text}# mine", dry_run=False, overwrite=True)
            assert forced.accepted, forced.text
            await until(lambda: a.agent.config.text == b.agent.config.text == f"{text}# mine")


@on_loop
async def test_file_edit_on_peer_conflicts_unless_overwritten(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        b.file.write_text(text + WEB)
        assert (await b.reloader.reload()).accepted
        stale = await a.coordinator.apply(f"{text}# mine", dry_run=False, base_digest=digest_of(text))
        assert f"b: {english('apply-behind-edit', number=2)}" in stale.text
        replacing = await a.coordinator.apply(f"{text}# mine", dry_run=False, overwrite=True)
        assert english("apply-replaces-edit", number=2, node="b") in replacing.text


@pytest.mark.usefixtures("compared_by_hand")
@on_loop
async def test_order_of_rules_is_a_change_and_counts_as_drift(tmp_path: Path, text: str) -> None:
    wide, narrow = (f'[rule.{name}]\nanswer = "status 403"\n' for name in ("wide", "narrow"))
    async with running_pair(tmp_path, text + wide + narrow) as (a, b):
        before = a.agent.config
        swapped = await a.coordinator.apply(text + narrow + wide, dry_run=False)
        assert shows(swapped.text, "config-activated")
        assert a.digest == before.digest, "agents of earlier releases compute the same digest"
        assert a.agent.config.content == b.agent.config.content != before.content
        b.file.write_text(before.text)
        assert shows((await b.reloader.reload()).text, "config-activated")
        assert [version.number for version in b.coordinator.versions.all()] == [1, 2, 3]
        for at_s in (0.0, 1.0, DRIFT_AFTER_S + 1):
            await a.coordinator._compare_with_peers(at_s)
        assert len(notices_of_kind(a.agent, "config-apart")) == 1


@on_loop
async def test_apply_retains_neither_old_definitions_nor_deleted_resources(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, _):
        await until_b_stands_by(a)
        executor, definitions = a.agent._executor, []
        assert executor is not None
        for number in range(4):
            tag = f"web{number}"
            result = await a.coordinator.apply(
                text + WEB.replace("web", tag).replace('"y"', f'"{tag}"'), dry_run=False
            )
            assert result.accepted, result.text
            await until(lambda tag=tag: tag in a.agent.activity.actions)
            # A node reports these fingerprints while a peer has not yet loaded a new hierarchy.
            assert fingerprints_to_report(a.agent.config.cluster.hierarchies[0], [Mock(lacks=(NAME,))])
            definitions.append(weakref.ref(a.agent.config.cluster.hierarchies[0]))

        def is_released() -> bool:
            gc.collect()
            return definitions[0]() is None

        await until(is_released)  # A periodic task refers to the definitions until its next poll.
        assert "web0" not in {*executor.actions.check_durations_ms, *executor._exit_monitor._pids}
