"""Tests that the plans' estimate of the downtime follows the time that a scan of the files takes."""

import os
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.guided.hosts import tree_copy
from agent.protect.data import downtime, storage


@pytest.fixture
def data(tmp_path, monkeypatch):
    """Provide 100 entries on a host whose clock advances by 20 ms for each status that is read."""
    for number in range(99):
        (tmp_path / str(number)).touch()
    monkeypatch.setattr(tree_copy, "SCANS_PER_LAST_PASS", 4.0)
    monkeypatch.setattr(os, "lstat", lstat := Mock(wraps=os.lstat))
    monkeypatch.setattr(time, "monotonic", lambda: 0.02 * sum("dir_fd" in c.kwargs for c in lstat.mock_calls))
    return tmp_path


def test_estimate_includes_the_last_pass_over_many_files(data, monkeypatch):
    monkeypatch.setattr(downtime, "MIN_TIMED_ENTRIES", 100)
    text = storage.describe_downtime([str(data)], is_copied=False)
    assert "Expect about 18 s, or 105 s if every file has changed" in text
    assert "About 8 s of that is spent checking 100 files and directories" in text


def test_estimate_leaves_out_the_files_that_are_not_copied(data, monkeypatch):
    monkeypatch.setattr(downtime, "MIN_TIMED_ENTRIES", 1)
    _, sentences = downtime.estimate_downtime({data: [Path(str(number)) for number in range(50)]})
    assert "About 4 s of that is spent checking 50 files" in sentences[1]


def test_estimate_for_few_files_does_not_depend_on_the_load(data):
    assert "Expect about 10 s. " in storage.describe_downtime([str(data)], is_copied=False)
