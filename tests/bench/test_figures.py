"""Tests for formatting benchmark results and comparing them with their budgets."""

from tests.bench.figures import Figure, medians


def test_figure_misses_budget_if_any_value_exceeds_it() -> None:
    figure = Figure("failover", "s", (2.1, 2.5, 2.2), budget=2.4)
    assert figure.misses_budget
    assert figure.line().split() == ["failover", "3", "2.100", "2.200", "2.500", "2.400", "s", "OVER"]


def test_figure_meets_budget_when_maximum_equals_it() -> None:
    figure = Figure("CPU", "% of a core", (0.5, 1.0), budget=1.0)
    assert not figure.misses_budget
    assert figure.line().endswith("ok")


def test_figure_below_lower_bound_is_marked_under() -> None:
    figure = Figure("mirror, of md", "of it", (0.96,), budget=0.97, at_least=True)
    assert figure.misses_budget
    assert figure.line().endswith("0.960    0.960    0.960    0.970 of it UNDER")


def test_figure_without_budget_has_no_verdict() -> None:
    figure = Figure("memory", "MB", (40.0,))
    assert not figure.misses_budget
    assert figure.line().endswith("- MB")


def test_medians_formats_median_of_each_step_over_all_rounds() -> None:
    rounds = [[("silence", 2001.0), ("ownership", 3.0)], [("silence", 2003.0), ("ownership", 5.0)]]
    assert medians(rounds) == "silence 2002, ownership 4 ms"
