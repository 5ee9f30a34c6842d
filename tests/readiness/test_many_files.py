"""Tests the comparison of many files: the digests, the caches, and the count before a downtime."""

import os
import random
from dataclasses import replace
from pathlib import Path

import pytest

from agent.comm import list_digests
from agent.guided.steps import StepError
from agent.protect.standbys.settings_comparison import Subject
from agent.protect.standbys.size import require_comparable
from agent.readiness.comparison import differences, file_cache, scope, usage
from agent.readiness.comparison.compared_list import ComparedList
from agent.readiness.comparison.scope import TREE, LinkResolver, Scope
from agent.readiness.essentials import code
from tests.readiness.follow.test_follow_rounds import start_nodes  # noqa: F401 (a fixture)
from tests.readiness.test_readiness import check_now, only_requested_checks  # noqa: F401 (a fixture)
from tests.support.waiting import on_loop


@pytest.mark.parametrize("seed", range(20))
def test_differing_buckets_turn_any_list_into_the_other(seed):
    generator = random.Random(seed)
    ours = {f"/{number}": "old" for number in range(generator.choice([0, 5, 1_000]))}
    theirs = ours | {f"/{generator.randrange(1_500)}": "new" for _ in range(generator.randrange(3))}
    theirs.pop(f"/{generator.randrange(1_500)}", None)
    buckets = list_digests.digest_buckets(ours)
    differing = list_digests.find_differing(theirs, buckets)
    listed = list_digests.select_buckets(theirs, differing, len(buckets))
    assert list_digests.replace_buckets(ours, differing, len(buckets), contents=listed) == theirs
    assert len(differing) <= len({path for path, _ in ours.items() ^ theirs.items()})


@pytest.mark.parametrize("seed", range(10))
def test_resolver_finds_the_same_file_as_the_kernel(tmp_path, seed):
    generator = random.Random(seed)
    (tmp_path / "d/d").mkdir(parents=True)
    (tmp_path / "d/f").touch()

    def invent() -> str:
        return "/".join(generator.choices(["d", "d", "f", "l", "m", "..", "."], k=generator.randint(1, 3)))

    for link in ("l", "m", "d/l", "d/m", "d/d/l"):
        (tmp_path / link).symlink_to(generator.choice(["", f"{tmp_path}/"]) + invent())
    resolver = LinkResolver()
    for path in (f"{tmp_path}/{invent()}" for _ in range(100)):
        result = resolver.resolve(path)  # It also ends in a loop.
        if Path(path).exists():
            assert result == (os.path.realpath(path), True)


def test_cache_reads_a_file_again_only_if_it_is_new_or_has_changed(tmp_path, monkeypatch):
    read = []
    cache = file_cache.FileCache(lambda path, _: read.append(path) or len(read))
    (file := tmp_path / "site").write_text("1")
    assert [cache.get(str(file), Scope()) for _ in range(2)] == [1, 2]
    monkeypatch.setattr(file_cache, "MIN_AGE_S", -1.0)
    assert [cache.get(str(file), Scope()) for _ in range(2)] == [3, 3]
    file.write_text("22")
    assert cache.get(str(file), Scope()) == 4
    assert cache.get(str(file), Scope([Path(f"{file}:port")])) == 5


def test_many_of_certbots_sites_get_one_entry():
    files = {Path(f"/etc/letsencrypt/archive/{number}/cert1.pem"): False for number in range(51)}
    assert usage.classify(files, Scope()).entries == [Path("/etc/letsencrypt/live/**")]
    files.popitem()
    assert len(usage.classify(files, Scope()).entries) == 50


@pytest.mark.parametrize("key", ["compare", "uses"])
def test_protect_refuses_too_many_files_unless_a_part_is_accepted(tmp_path, monkeypatch, key):
    monkeypatch.setattr(scope, "MAX_FILES", 3)
    monkeypatch.setattr(code, "MAX_CODE_FILES", 3)
    for name in ("a.php", "b.php", "c.php", "more/d.php"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    entries = {"compare": [], "uses": [], key: [f"{tmp_path}/{TREE}"]}
    subject = Subject(hierarchy="web", units=["web.service"], scope=Scope(), compared=ComparedList(**entries))
    with pytest.raises(StepError, match="too many files to compare"):
        require_comparable(subject)
    require_comparable(replace(subject, scope=Scope([tmp_path / "more"])))


@pytest.mark.slow
@on_loop
async def test_owner_lists_only_differing_parts(start_nodes, monkeypatch):  # noqa: F811
    monkeypatch.setattr(list_digests, "ENTRIES_PER_BUCKET", 4)
    async with start_nodes() as nodes:
        for node, agent in (("a", nodes.owner), ("b", nodes.standby)):
            nodes.write(node, **{f"site{number:03}": "1" for number in range(100)})
            agent.readiness.needs._files = lambda _name: [nodes.home / "app" / TREE]
        listed = []
        call = nodes.standby.rpc.call

        async def count(peer, method, *arguments, **options):
            reply = await call(peer, method, *arguments, **options)
            if method.topic.startswith("takeover"):
                listed.append(len(reply.needs.tree_files or ()))
            return reply

        monkeypatch.setattr(nodes.standby.rpc, "call", count)
        assert await nodes.findings() == {}
        assert listed == [0]
        nodes.write("a", site007="2", site008=None, added="1")
        result = await check_now(nodes.standby)
        assert sorted(
            gap.problem.split("/app/")[1].split()[0] for gap in result.shortfalls if "/app/" in gap.problem
        ) == [
            "added",
            "site007",
            "site008",
        ]
        assert listed[-1] < 40
        monkeypatch.setattr(differences, "MAX_JUDGED_FILES", 2)
        assert "1 more files differ" in (await check_now(nodes.standby)).why_not
        monkeypatch.setattr(scope, "MAX_FILES", 50)
        assert not (await check_now(nodes.standby)).is_conclusive
