"""Checks that the product takes no decision from the wording of its own messages, and tests that check.

A message can be reworded or translated, so whatever a program must recognize has a code, a phrase id or a
field. Only `agent.core.text.legacy_text` reads sentences, because earlier releases have stored nothing else.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
# The fields and variables that hold a message for an operator.
MESSAGE = re.compile(
    r"(\w+\.|^)(problem|remedy|hint|why|why_not|why_unknown|reason|words|trouble|warning|error|message)$"
    r"|\b(report|result|response|event|notice|error|answer|check|row)\.text$|^str\(error\)$"
)
STRING_SEARCHES = {"startswith", "endswith", "find", "rfind", "index", "count", "partition", "rpartition"}
PATTERN_SEARCHES = {"search", "match", "fullmatch", "findall", "finditer"}
# The searches that do not depend on the wording of another module, by module.
EXCEPTIONS = {
    # These read messages of tomllib, botocore and EC2, which have no codes for them.
    "agent/config/load.py": {"_POSITION.search(message)", "reason.startswith(start)"},
    "agent/aws/error_mapping.py": {"'endpoint' in str(error)", "'expired' in str(error)"},
    "recovery_kits/route/kit.py": {"'no route defined' in error.text.lower()"},
    # This is HTTP's reason phrase.
    "agent/api/client.py": {"body.error.endswith(': Not Found')"},
    # These find a text that the same module has inserted.
    "agent/services/drills/cleanup.py": {"undo.reason in why"},
    "agent/cli/lab/check.py": {"error.endswith(INTERRUPTED)"},
    # These avoid printing a name or an option twice.
    "agent/api/reports/balancers.py": {"error.startswith(f'{node} ')"},
    "agent/health/mirror_warnings.py": {"disk.why.startswith((f'{disk.path} ', f'{disk.path}:'))"},
    "agent/cli/operate/leave.py": {"'--force' in reason"},
}


def searched_in(node: ast.AST) -> ast.expr | None:
    """Return the text in which an expression looks for a fragment, or compares with a literal sentence."""
    match node:
        case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[text]):
            return text
        case ast.Compare(left=text, comparators=[ast.Constant(str(literal))]) if " " in literal:
            return text
        case ast.Call(args=[ast.Constant("\n")]):
            return None
        case ast.Call(func=ast.Attribute(value=text, attr=method)) if method in STRING_SEARCHES:
            return text
        case ast.Call(func=ast.Attribute(attr=method), args=arguments) if method in PATTERN_SEARCHES:
            return next((item for item in arguments if is_message(item)), None)
    return None


def is_message(text: ast.expr) -> bool:
    return bool(MESSAGE.search(re.sub(r"\.(lower|casefold|strip)\(\)$", "", ast.unparse(text))))


def message_searches(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        if (text := searched_in(node)) and is_message(text):
            yield ast.unparse(node)


@pytest.mark.slow
def test_only_legacy_text_searches_messages() -> None:
    paths = (path for package in ("agent", "recovery_kits") for path in (ROOT / package).rglob("*.py"))
    found = {str(path.relative_to(ROOT)): set(message_searches(path.read_text())) for path in paths}
    del found["agent/core/text/legacy_text.py"]
    assert {path: searches for path, searches in found.items() if searches} == EXCEPTIONS, (
        "Give the message a code or a field. Only agent.core.text.legacy_text may read sentences."
    )


@pytest.mark.parametrize(
    "source",
    [
        "any(part in problem for part in fixable)",
        "'start.conf' not in item.remedy",
        "check.why.startswith('the status is')",
        "re.search('quorum', report.text)",
        "PATTERN.match(str(error))",
        "'denied' in finding.problem.lower()",
        "peer.why_not == 'it is in maintenance'",
    ],
)
def test_search_in_a_message_is_detected(source: str) -> None:
    assert len(list(message_searches(source))) == 1


@pytest.mark.parametrize("source", ["finding.code in codes", "'denied' in error.output", "reason == 'asked'"])
def test_codes_and_the_output_of_other_programs_may_be_matched(source: str) -> None:
    assert list(message_searches(source)) == []
