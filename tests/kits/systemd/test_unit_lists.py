"""Tests of systemctl's quoted lists, and of the reloads for many guards."""

import asyncio
import random
import re
from unittest.mock import AsyncMock

from recovery_kits.contract import Same
from recovery_kits.systemd import guard
from recovery_kits.systemd.unit import split_list
from recovery_kits.systemd.validation import unit_requirements
from tests.support.waiting import on_loop


def quote(item):
    return '"' + re.sub(r'[\\"$]', r"\\\g<0>", item) + '"' if re.search(r'[\\"$ ]', item) else item


def test_split_list_reverses_quoting():
    rng = random.Random(0)
    for _ in range(300):
        items = tuple("".join(rng.choices('ax2@/-\\" $', k=5)) for _ in range(rng.randrange(4)))
        assert split_list(" ".join(map(quote, items))) == items


def test_split_list_keeps_escape_that_older_systemd_does_not_quote():
    assert split_list(r"a@b\x2dc.service d.service") == (r"a@b\x2dc.service", "d.service")


@on_loop
async def test_requirements_have_real_path_of_escaped_drop_in():
    path = r"/etc/systemd/system/a@b\x2dc.service.d/own.conf"
    run = AsyncMock(return_value=f"DropInPaths={quote(path)}")
    assert await unit_requirements(run, r"a@b\x2dc.service") == [Same("file", path)]


@on_loop
async def test_concurrent_guards_share_a_reload_but_not_one_that_has_begun(tmp_path, monkeypatch):
    monkeypatch.setattr(guard, "MARKERS", tmp_path)
    units = [f"worker@{number}.service" for number in range(64)]
    reloads = []

    async def run(*argv):
        reloads.append(argv[-1])
        await asyncio.sleep(0)

    for unit in units:
        guard._reload_flag(unit).touch()
    await asyncio.gather(*(guard._reload_if_pending(run, [unit]) for unit in units))
    assert (reloads, list(tmp_path.iterdir())) == (["daemon-reload"] * 2, [])
