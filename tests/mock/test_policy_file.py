"""The validation and the evaluation of a user's IAM policy."""

import contextlib
import json
import random
import re
from pathlib import Path
from typing import Any

import pytest

from agent.mock.aws.policy_file import read_policy
from agent.mock.aws.statements import covers, is_satisfied
from agent.mock.errors import MockError
from recovery_kits.contract import Permission
from tests.mock.files import allow

OWN_RECORDS = {"ForAllValues:StringLike": {"dynamodb:LeadingKeys": "shop/*"}}
REQUIRED = (Permission(why="Vote", actions=("dynamodb:PutItem",), conditions=OWN_RECORDS),)


def document(*statements: Any) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", ":1: the policy is not JSON"),
        ('{\n"Statement": [,]}', ":2: the policy is not JSON"),
        ("[" * 100_000, "cannot parse the policy"),
        ('{"Statement": [], "Statement": []}', 'has "Statement" more than once'),
        ('{"Version": "2024-01-31", "Statement": []}', '"Version" must be "2012-10-17"'),
        (
            document(allow(Effect="Deny", Condition={"Bool": {"aws:ViaAWSService": "false"}})),
            'statement 1: the mock cannot evaluate the condition key "aws:ViaAWSService"',
        ),
        (document(allow(resource="arn:aws:dynamodb:*:*:table/${aws:userid}")), "the variable ${aws:userid}"),
        (" " * 2_000_000, "too large"),
        ('{"PolicyDocument": {}}', 'it has no "Statement"'),
        (document(allow(), "x"), "statement 2: it must be an object"),
        (document(allow(Effect="allow")), '"Effect" must be "Allow" or "Deny"'),
        (document(allow(Principal="*")), 'no element "Principal"'),
        (document(allow("ReplaceRoute")), '"Action" has "ReplaceRoute", but needs'),
        (document(allow(resource=["rtb-1"])), '"Resource" has "rtb-1", but needs'),
        (document({"Effect": "Deny", "Action": "*"}), 'either "Resource" or "NotResource"'),
        (document(allow(Condition={"Bool": "true"})), '"Condition" must map'),
        (document(allow(Condition={"IpAddress": {}})), 'cannot evaluate the condition operator "IpAddress"'),
        (document(allow(Condition={"DateLessThan": {"k": "soon"}})), "cannot read the time soon"),
    ],
    ids=lambda value: value[:20],
)
def test_bad_policy_is_refused_with_its_place(tmp_path: Path, text: str, problem: str) -> None:
    file = tmp_path / "policy.json"
    file.write_text(text)
    with pytest.raises(MockError, match=f"^{re.escape(str(file))}.*{re.escape(problem)}"):
        read_policy(file, REQUIRED)


def test_known_keys_and_statements_about_other_calls_are_accepted(tmp_path: Path) -> None:
    text = document(
        allow("dynamodb:*", Condition={**OWN_RECORDS, "StringLike": {"AWS:resourcetag/team": "${*}"}}),
        allow("s3:ListBucket", Condition={"StringLike": {"s3:prefix": "${aws:userid}/*"}}),
    )
    (file := tmp_path / "policy.json").write_text(text, encoding="utf-16")
    assert read_policy(file, REQUIRED).text == text


def test_missing_policy_is_refused(tmp_path: Path) -> None:
    with pytest.raises(MockError, match=r"cannot read the policy .*absent: No such file"):
        read_policy(tmp_path / "absent", REQUIRED)


def test_every_accepted_policy_can_be_evaluated(tmp_path: Path) -> None:
    values: list[Any] = [None, 1, True, "*", "Deny", "a:(", "arn:[", [], ["*", 2], {}, {"Null": {"k": [{}]}}]
    file, rng, accepted = tmp_path / "policy.json", random.Random(1), 0
    for _ in range(300):
        statement = allow() | {rng.choice(["Effect", "Action", "Resource", "Condition"]): rng.choice(values)}
        file.write_text(document(statement))
        with contextlib.suppress(MockError):
            read_policy(file, REQUIRED)
            assert covers(statement, "ec2:X", "arn:x") in (True, False)
            assert is_satisfied(statement.get("Condition", {}), {"k": ["v"]}) in (True, False)
            accepted += 1
    assert accepted > 30


@pytest.mark.parametrize(
    ("statement", "is_covered"),
    [
        (allow("EC2:replace*"), True),
        (allow("ec2:Replace"), False),
        (allow(resource="arn:?.b"), True),
        (allow(resource="arn:..b"), False),
        ({"NotAction": "s3:*", "NotResource": "arn:other"}, True),
        ({"Action": "*", "NotResource": ["arn:a*"]}, False),
    ],
)
def test_statement_matches_as_in_iam(statement: dict[str, Any], is_covered: bool) -> None:
    assert covers(statement, "ec2:ReplaceRoute", "arn:a.b") is is_covered


@pytest.mark.parametrize(
    ("operator", "values", "holds"),
    [
        ("StringNotEquals", ["x"], False),
        ("StringNotEquals", ["z"], True),
        ("StringNotEquals", [], True),
        ("ForAnyValue:StringNotEquals", [], False),
        ("StringEquals", [], False),
        ("StringEqualsIfExists", [], True),
        ("ForAllValues:StringLike", ["x", "z"], False),
    ],
)
def test_condition_holds_as_in_iam(operator: str, values: list[str], holds: bool) -> None:
    assert is_satisfied({operator: {"Key": ["x", "y"]}}, {"key": values}) is holds
