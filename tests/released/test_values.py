"""Compares the parsers of values with those of the previous release, which runs in a child process."""

import json
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from agent.cli.parser import parse_arguments
from agent.config.forms import Form, FormRequest
from agent.config.load import parse
from agent.config.toml.editor import TomlEditor
from agent.config.toml.exports import normalize_export_option
from recovery_kits.registry import kits
from tests.config.kit_examples import load_example
from tests.config.typing_habits import retype
from tests.released.checkout import PREVIOUS_RELEASE, release_environment
from tests.released.verdicts import judge

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).parent / "verdicts.py"
TEXT, NFS = load_example("nfs")
WINDOW = (*NFS, "recovery_window")
INIT = "init c --peer 10.0.0.2"
OPTIONS = {  # The examples of each option, from which the test derives further values.
    "switchover app --timeout": ("500ms", "1m30s", "0.5 h", "0s"),
    "maintenance on --for": ("7d", "00090min"),
    "protect app --backup-every": ("1d", "744h"),
    "protect app --vip": ("10.1.0.10", " fd00::10 "),
    "protect app --name": ("app.1",),
    "protect app --accept": ("/etc//a/./b:server-id", "/etc/a b"),
    "protect app --export": ("/srv/a=10.0.1.0/24,fd00::/64(ro,sec=sys)",),
    "protect app --dns-name": ("App.Example.com.:Z1",),
    "protect app --copy-backups-to": ("us-gov-west-1",),
    f"{INIT} --witness": ("w=fe80::1%eth0",),
    f"{INIT} --port": ("07400",),
    f"{INIT} --notify": ("o'neil+a@example.com",),
    "iam-policy --region": ("*", "eu-west-1"),
    "events --limit": ("1000",),
    "mirror throttle data": ("1.5 GiB/s", "50mb", "0"),
}


def judge_in_release(cases):
    result = subprocess.run(
        [sys.executable, "-P", SCRIPT],
        input=json.dumps(cases),
        env=release_environment(PREVIOUS_RELEASE),
        stdout=subprocess.PIPE,
        text=True,
        timeout=120,
        check=True,
    )
    return json.loads(result.stdout)


def with_value(where, value):
    editor = TomlEditor(TEXT)
    editor.set(where, value)
    return editor.text()


def mutate(random, text):
    position = random.randrange(len(text))
    return text[:position] + random.choice(["", *"019.:/ -dhm,"]) + text[position + random.randrange(2) :]


def test_file_that_the_release_accepts_keeps_its_values_and_any_other_is_refused():
    random = Random(0)
    durations = ["1d", "1.5 d", "1d12h", "24h", "1m30s", "0.5 h"]
    durations += [mutate(random, text) for text in durations * 5]
    clients = ["*", "10.0.0.0/8(noatime)", "::1(fsid=x)", "10.0.0.1()", "10.0.0.0/255.0.0.0(rw,,ro)"]
    clients += [mutate(random, text) for text in clients * 5]
    texts = [with_value(WINDOW, text) for text in durations]
    texts += [with_value((*NFS, "exports"), [f"/mnt/DIR1/a {client}"]) for client in clients]
    texts += [with_value(("cluster", "vip"), "127.0.0.1"), TEXT.replace('"eth0"', '"eth0 "')]
    assert [judge(text) for text in texts] == judge_in_release(texts)


def test_release_reads_what_forms_and_options_write():
    random, active = Random(0), parse(TEXT, Path(), kits())
    written, meant = [], []
    for duration in ("1d", "1.5 d", "29d23h59m59s999ms", "90s"):
        values = {"recovery_window": retype(random, duration), "threads": retype(random, "8")}
        written.append(Form(FormRequest(TEXT, list(NFS), values), kits()).submit(active).text)
        meant.append(judge(with_value(WINDOW, duration)))
    export = "/srv/a=" + retype(random, "10.0.1.0/24(no_root_squash), fd00::/64")
    ((path, client), _) = parse_arguments(["protect", "app", "--export", export]).export
    written += [["protect", "app", "--export", normalize_export_option(export)]]
    meant += [judge(["protect", "app", "--export", export])]
    written += [with_value((*NFS, "exports"), [f"{path} {client}"])]
    meant += [judge(with_value((*NFS, "exports"), ["/srv/a 10.0.1.0/24(rw,no_root_squash)"]))]
    assert None not in meant
    assert judge_in_release(written) == meant


def test_option_that_the_release_accepts_keeps_its_meaning():
    random = Random(0)
    originals = [[*command.split(), text] for command, texts in OPTIONS.items() for text in texts]
    cases = [*originals, *([*argv[:-1], mutate(random, argv[-1])] for argv in originals * 8)]
    verdicts = judge_in_release(cases)
    assert None not in verdicts[: len(originals)]
    for argv, released in zip(cases, verdicts, strict=True):
        assert released is None or judge(argv) == released, argv
