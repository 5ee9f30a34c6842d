"""Evaluates the manual's metric filter on records in CloudTrail's format, where success has no errorCode."""

import re
from pathlib import Path

import pytest

PAGE = Path(__file__).parents[2] / "docs/explanation/account-drift.md"
TERM = re.compile(r'\(\$\.(\w+) (?:NOT EXISTS|(!?=) "?([\w.]+)"?)\)')


def matches(record):
    """Evaluate the filter. As in CloudWatch Logs, a comparison with a missing field is false."""

    def evaluate(term):
        field, operator, value = term.groups()
        if operator is None:
            return str(field not in record)
        return str(field in record and (record[field] == value) is (operator == "="))

    (pattern,) = re.findall(r"(?m)^\{ (.*) \}$", PAGE.read_text())
    assert len(pattern) < 1_024  # The limit of PutMetricFilter.
    return eval(TERM.sub(evaluate, pattern).replace("&&", "and").replace("||", "or"))


@pytest.mark.parametrize("name", ["ReplaceRoute", "CreateRoute", "DeleteRoute"])
def test_filter_counts_real_and_denied_route_changes_but_no_dry_run(name):
    record = {"eventSource": "ec2.amazonaws.com", "eventName": name}
    assert matches(record)
    assert matches(record | {"errorCode": "Client.UnauthorizedOperation"})
    assert not matches(record | {"errorCode": "Client.DryRunOperation"})
    assert not matches(record | {"eventName": "DescribeRouteTables"})
