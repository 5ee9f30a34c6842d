"""Runs the oracle of the simulation `paging` on the sequences of faults that once went unreported."""

import asyncio
import re

import pytest

from tests.simulation.services.paging import Step, Story, begin_story
from tests.simulation.services.paging_world import VOLUME
from tests.support.virtual_cluster import VirtualCluster, simulate

AT_RISK = "app is in service, but one more failure may stop it"


def play(*steps: Step, nodes: str = "ab") -> list[str]:
    """Return the pages that `steps` cause. The oracle fails the run if one is missing, late or false."""

    async def scenario(cluster: VirtualCluster) -> list[str]:
        for host in cluster.hosts.values():
            host.reboot_after_fence_s = 20
        async with begin_story(cluster, nodes) as story:
            for step in steps:
                await step(story)
                await asyncio.sleep(25)
                await story.wait_for_pages()
            await story.oracle.check_report(story.world.senders[0])
            return [f"{re.sub('.*/app/', '', page.id)}: {page.text}" for page in story.world.pages]

    return simulate(scenario)


async def isolate_owner(story: Story) -> None:
    story.cluster.network.isolate(story.owner.name)


async def cut_link_of_owner(story: Story) -> None:
    story.cluster.network.cut(story.owner.name, story.standbys[-1].name)


def test_denial_on_owner_and_total_outage_after_it_are_paged() -> None:
    risk, outage = play(Story.deny_owner, Story.cut_standbys_power)
    assert risk.startswith(f"standby/1: {AT_RISK} (AWS is unreachable from a")
    assert outage.startswith("outage/1: app may be down (b stopped responding; AWS is unreachable from a")


def test_lasting_outage_is_paged_beside_open_incident_of_same_kind() -> None:
    pages = play(Story.crash_application_repeatedly, Story.break_application_everywhere)
    assert "This recurring incident stays open" in pages[2]
    assert pages[3].startswith("outage/4: app is down")
    assert len(pages) == 4


def test_outage_after_total_power_loss_is_paged_beside_open_incident() -> None:
    async def return_alone(story: Story) -> None:
        for name in "abc":
            story.cluster[name].power_off()
        story.cluster["a"].boot()

    pages = play(Story.crash_application_repeatedly, return_alone, nodes="abc")
    assert pages[-1].startswith("outage/4: app may be down")


@pytest.mark.parametrize("fault", [Story.deny_owner, Story.fail_volume_beside_ineligible_standbys])
def test_restore_of_resource_that_may_have_kept_serving_is_no_outage(fault: Step) -> None:
    async def kill_owners_agent(story: Story) -> None:
        story.owner.kill_agent()

    assert not any("outage" in page for page in play(fault, kill_owners_agent))


def test_outage_during_partition_is_paged_with_the_id_of_the_other_side() -> None:
    async def isolate_standby(story: Story) -> None:
        story.cluster.network.isolate("b")

    pages = play(isolate_standby, Story.cut_owners_power, nodes="abc")
    assert [page for page in pages if "outage" in page] == [
        "outage/1: app may be down (a stopped responding)"
    ]


def test_peer_pages_denial_on_owner_that_cannot_send() -> None:
    (page,) = play(Story.deny_and_mute_owner)
    assert page.startswith(f"standby/1: {AT_RISK}")


def test_repeated_page_does_not_call_recovered_service_down_in_partition() -> None:
    pages = play(Story.crash_application_repeatedly, cut_link_of_owner)
    assert not any("is down (a stopped responding" in page for page in pages)


@pytest.mark.parametrize(
    ("fault", "task"), [(Story.fail_kit_tasks, "app-volume/stand-by"), (Story.fail_agent_tasks, "readiness")]
)
def test_task_that_keeps_failing_is_paged_once_and_resolved(fault: Step, task: str) -> None:
    (page,) = play(fault, Story.finish)
    assert page.startswith(f"standby/1: {AT_RISK} (")
    assert f'the background task "{task}" keeps failing on b' in page


def test_task_that_fails_again_after_recovery_is_paged_despite_its_backoff() -> None:
    async def recover(story: Story) -> None:
        await story.fail_tasks_briefly()
        await asyncio.sleep(20)

    (page,) = play(recover, Story.fail_agent_tasks)
    assert page.startswith(f"standby/1: {AT_RISK}")


def test_failed_volume_that_still_serves_is_paged_but_not_down() -> None:
    (page,) = play(Story.fail_volume_beside_ineligible_standbys)
    assert page == f"standby/1: {AT_RISK} (virtual (app-volume) failed on a: the local disk has failed)"


def test_failed_volume_that_stops_serving_is_an_outage() -> None:
    async def lose_remote_replica(story: Story) -> None:
        story.owner.broken.add(VOLUME)
        await asyncio.sleep(10)
        assert await story.oracle.measure_reported_outages_s("b") > 5

    pages = play(Story.fail_volume_beside_ineligible_standbys, lose_remote_replica)
    assert pages[1].startswith("outage/1: app is down")


def test_isolated_former_owner_does_not_call_service_down() -> None:
    assert play(isolate_owner, Story.wait_for_pages)[-1].startswith("outage/1: app may be down")


@pytest.mark.parametrize("nodes", ["ab", "abc"])
def test_ineligible_standby_that_is_cut_from_owner_does_not_call_service_down(nodes: str) -> None:
    async def bar_standby(story: Story) -> None:
        story.world.in_maintenance.add(nodes[-1])
        assert (await story.owner.kage("maintenance", "on", nodes[-1])).code == 0
        await asyncio.sleep(2)
        await cut_link_of_owner(story)

    assert not any("is down" in page for page in play(bar_standby, Story.wait_for_pages, nodes=nodes))


def test_ineligible_standby_calls_service_down_once_the_arbiter_shows_that_its_owner_is_gone() -> None:
    async def lose_owner(story: Story) -> None:
        assert (await story.owner.kage("maintenance", "on", "b")).code == 0
        story.owner.power_off()
        await asyncio.sleep(40)
        assert (await story.cluster["b"].kage("status", "--check")).code == 2

    assert len(play(lose_owner)) == 1
