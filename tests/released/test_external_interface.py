"""Tests that the current version keeps each release's external interface. A failure names the breaking
change.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from agent.cli.parser import build_parser
from agent.cli.parser.introspection import iter_subcommands
from agent.config.load import load
from recovery_kits.registry import kits
from tests.released.answers import answers
from tests.released.checkout import LATER_RELEASES, RELEASED, ROOT, recorded
from tests.released.offered import breaking_changes, offered
from tests.released.plain import missing, plain
from tests.released.recorders.messages import message_ids

HERE = Path(__file__).parent
# A mirror that a release created stays unencrypted. A new mirror is encrypted.
TLS_DEFAULT_CHANGE = ".tls: False became None"
# An existing mirror keeps its bitmap. The default of 64 KiB failed on most disks from 2 GiB up.
CHUNK_DEFAULT_CHANGE = ".bitmap_chunk_kib: 64 became None"
CORRECTED = {  # Intentional changes that fix wrong defaults of a release.
    "kage: kage keygen: 5: file: default is gone",  # The default is now the configuration's key_file.
    "cluster.toml: hierarchy.*.resource.* MirrorParameters: tls: default: False became None",
    "cluster.toml: hierarchy.*.resource.* MirrorParameters: bitmap_chunk_kib: default: 64 became None",
    "environment: KAGE_COMMAND is gone",  # It names a Python constant, and was recorded by mistake.
    *(  # The default of 60 s expired while a database was still recovering.
        f"kage: kage {verb}: --timeout: default is gone"
        for verb in ("in-service", "out-of-service", "recover", "confirm", "mirror force")
    ),
}
released = pytest.mark.parametrize("commit", RELEASED)


def without_wording(value: Any) -> Any:
    """Replace each `may_lose` text in a plain configuration with whether it is set.

    The text is only displayed, so its wording may change between releases.
    """
    if isinstance(value, dict):
        return {
            key: bool(item) if key == "may_lose" else without_wording(item) for key, item in value.items()
        }
    return [without_wording(item) for item in value] if isinstance(value, list) else value


@pytest.mark.slow
@released
def test_external_interface_of_release_has_no_breaking_changes(
    commit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("KAGE_CONFIG", "KAGE_SOCKET", "KAGE_STATE_DIR"):
        monkeypatch.delenv(name, raising=False)
    assert set(breaking_changes(offered(ROOT), recorded(commit, "offered.json"))) <= CORRECTED


@released
def test_abbreviated_options_of_release_keep_their_meaning(commit: str) -> None:
    parsers = {f"kage {command.name}": command.parser for command in iter_subcommands(build_parser())}
    parsers["kage"] = build_parser()
    changed = []
    for command, words in recorded(commit, "offered.json")["kage"].items():
        options, parser = [word for word in words if word.startswith("--")], parsers[command]
        for option, prefix in ((word, word[:end]) for word in options for end in range(3, len(word))):
            if sum(other.startswith(prefix) for other in options) == 1:
                meanings = [match[1] for match in parser._get_option_tuples(prefix)]
                if meanings != [option] or prefix in parser._option_string_actions:
                    changed.append(f"{command} {prefix} meant {option}, and now fits {meanings}")
    assert changed == []


@pytest.mark.slow
@released
def test_json_output_of_every_subcommand_keeps_its_fields(commit: str, tmp_path: Path) -> None:
    assert list(breaking_changes(dict(answers(tmp_path)), recorded(commit, "answers.json"))) == []


@pytest.mark.parametrize(
    ("commit", "name"),
    [(commit, path.stem) for commit in RELEASED for path in sorted((HERE / commit / "files").glob("*.toml"))],
)
def test_released_configuration_files_keep_meaning_and_digest(commit: str, name: str) -> None:
    config, then = (
        load(HERE / commit / "files" / f"{name}.toml", kits()),
        recorded(commit, "files.json")[name],
    )
    digest = then.pop("digest")
    for hierarchy in then["cluster"]["hierarchies"]:
        for resource in hierarchy["resources"]:
            if resource["kit"] == "generic":  # Periodic probes of scripts did harm, and are now opt-in.
                resource["probe_interval_ms"] = 0
    assert [
        each
        for each in missing(without_wording(plain(config)), without_wording(then))
        if not each.endswith((TLS_DEFAULT_CHANGE, CHUNK_DEFAULT_CHANGE))
    ] == []
    assert digest in {config.digest, config.text_digest}, (
        "by which its agents tell whether peers have the same"
    )


@pytest.mark.parametrize("commit", LATER_RELEASES)
def test_released_message_ids_keep_their_placeholders(commit: str) -> None:
    """Stored events and older peers still use these ids, and supply only these values."""
    assert missing(message_ids(), recorded(commit, "messages.json")) == []


def test_removed_changed_and_newly_required_names_are_reported() -> None:
    then = {"kage status": {"--watch": {"optional": True}, "--json": {"optional": True}}, "codes": {"OK": 0}}
    now = {
        "kage status": {
            "--watch": {"optional": False},
            "--to": {"optional": False},
            "--in": {"optional": True},
        },
        "codes": {"OK": 1, "NEW": 2},
    }
    assert list(breaking_changes(now, then)) == [
        "kage status: --watch has to be given",
        "kage status: --json is gone",
        "kage status: --to is new and has to be given",
        "codes: OK: 0 became 1",
    ]
    assert list(breaking_changes(then, then)) == []
