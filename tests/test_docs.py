"""Checks the documentation against the code and against the AWS API models.

Links must resolve, and the AWS CLI commands and tests that a page mentions must exist. Generated pages must
be up to date, and each alarm must have a section.
"""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
from botocore import xform_name
from botocore.session import Session

from tests.docs.alarms import alarm_kinds
from tests.docs.reference import FOLDER, PAGES

ROOT = Path(__file__).parents[1]
DOCUMENTS = sorted(
    path
    for pattern in ("*.md", "docs/**/*.md", "recovery_kits/**/*.md", "examples/**/*.md", "tests/README.md")
    for path in ROOT.glob(pattern)
)
LINK = re.compile(r"\]\((?!https?://|#|mailto:)([^)#\s]+)")
AWS = re.compile(r"aws (?:ec2|dynamodb|s3api|iam|route53|elbv2|autoscaling|sns|ses|cloudwatch|sts) [a-z-]+.*")
# Global options of the AWS CLI, which are not part of an operation's API model.
GLOBAL_CLI_OPTIONS = {"region", "profile", "output", "query", "dry-run", "no-dry-run"}


def ids(paths: list[Path]) -> list[str]:
    return [str(path.relative_to(ROOT)) for path in paths]


@pytest.mark.parametrize("document", DOCUMENTS, ids=ids(DOCUMENTS))
def test_relative_links_point_to_existing_files(document: Path) -> None:
    broken = [
        link for link in LINK.findall(document.read_text()) if not (document.parent / link).resolve().exists()
    ]
    assert not broken


def commands(document: Path) -> Iterator[str]:
    """Yield each AWS CLI command of a document as one line, including inline code in backticks."""
    text = document.read_text().replace("\\\n", " ")
    for line in text.splitlines():
        for part in line.split("`"):
            if found := AWS.search(part):
                yield found.group()


def aws_command_error(command: str) -> str:
    """Return the reason why the AWS CLI would reject `command`, or "" if the command is valid."""
    _, service, operation, *words = shlex.split(re.split(r"[|>]", command, maxsplit=1)[0])
    model = Session().get_service_model("s3" if service == "s3api" else service)
    known = {xform_name(name, "-"): name for name in model.operation_names}
    if operation == "wait":
        return ""
    if operation not in known:
        return f"{service} has no {operation}"
    shape = model.operation_model(known[operation]).input_shape
    members = {xform_name(name, "-") for name in (shape.members if shape is not None else ())}
    required = {xform_name(name, "-") for name in (shape.required_members if shape is not None else ())}
    given = {word[2:].split("=")[0] for word in words if word.startswith("--")} - GLOBAL_CLI_OPTIONS
    given = {name.removeprefix("no-") if name not in members else name for name in given}
    if unknown := given - members:
        return f"{operation} knows no --{min(unknown)}"
    lacking = required - given if given else set()  # A command without options is only mentioned by name.
    return f"{operation} wants --{min(lacking)}" if lacking else ""


DOCUMENTED_COMMANDS = sorted({command for document in DOCUMENTS for command in commands(document)})


@pytest.mark.parametrize("command", [each for each in DOCUMENTED_COMMANDS if "…" not in each.split("--")[0]])
def test_documented_aws_commands_match_api_models(command: str) -> None:
    assert aws_command_error(command) == ""


def test_invalid_aws_command_is_detected() -> None:
    assert aws_command_error("aws ec2 replace-routes") == "ec2 has no replace-routes"
    assert aws_command_error("aws ec2 stop-instances --force") == "stop-instances wants --instance-ids"
    assert (
        aws_command_error("aws ec2 reboot-instances --instance-ids i-0 --hard")
        == "reboot-instances knows no --hard"
    )
    assert aws_command_error("aws ec2 reboot-instances --instance-ids i-0 --region r") == ""


TEST_NAME_PATTERN = re.compile(r"\btest_[a-z0-9_]+")
TESTS = {path.stem for path in ROOT.glob("tests/**/test_*.py")} | {
    name
    for path in ROOT.glob("tests/**/test_*.py")
    for name in re.findall(r"^(?:async )?def (test_\w+)", path.read_text(), re.MULTILINE)
}
# These keys, a field of the demo's report and an example of a user's file only look like names of tests.
OTHER_NAMES = ("test_every", "test_command", "test_passed", "test_orders")


def test_tests_named_in_documentation_exist() -> None:
    named = {(path.name, name) for path in DOCUMENTS for name in TEST_NAME_PATTERN.findall(path.read_text())}
    assert named
    assert sorted(each for each in named if each[1] not in {*TESTS, *OTHER_NAMES}) == []


def test_every_threat_model_claim_names_a_test() -> None:
    page = (ROOT / "docs/explanation/security.md").read_text()
    table = page.partition("## Threats")[2].partition("\n### ")[0]
    cells = [line.split(" | ")[2] for line in table.splitlines() if line.startswith("| **")]
    assert len(cells) > 10
    assert [
        claim for cell in cells for claim in cell.split("; ") if not TEST_NAME_PATTERN.search(claim)
    ] == []


@pytest.mark.parametrize("name", PAGES)
def test_generated_reference_page_is_up_to_date(name: str) -> None:
    assert (FOLDER / name).read_text() == PAGES[name](), "run: make reference"


def test_only_generated_reference_pages_are_marked_as_generated() -> None:
    marked = {path.name for path in FOLDER.iterdir() if "by `make reference`" in path.read_text()}
    assert marked == set(PAGES)


def test_index_links_to_every_page_of_the_manual() -> None:
    index = ROOT / "docs/README.md"
    linked = {index.parent / link for link in LINK.findall(index.read_text())}
    assert set(ROOT.glob("docs/*/*.md")) - linked == set()


def test_alarm_page_has_exactly_one_section_per_alarm() -> None:
    sections = re.findall(r"^### `([a-z-]+)`$", (FOLDER / "alarms.md").read_text(), re.MULTILINE)
    assert sorted(sections) == sorted(kind.value for kind in alarm_kinds())


def test_map_of_the_tests_names_every_directory() -> None:
    page = (ROOT / "tests/README.md").read_text()
    directories = {path.parent.name for path in ROOT.glob("tests/*/*.py")}
    assert {name for name in directories if f"`{name}`" not in page} == set()


@pytest.mark.parametrize("name", ["architecture.md", "additions.md", "checks.md"])
def test_paths_named_in_guides_to_the_code_exist(name: str) -> None:
    page = (ROOT / "docs/development" / name).read_text()
    paths = re.findall(r"`((?:agent|recovery_kits|tests)/[\w/.]+)`", page)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []
