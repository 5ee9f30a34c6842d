"""Batches of a long series of power cuts. Each batch is one test, so that an interrupted run can resume."""

CUTS_PER_BATCH = 10


def batches(cuts: int) -> list[range]:
    """Divide the numbers below `cuts`, which also seed the cuts, into consecutive batches."""
    return [range(cuts)[first : first + CUTS_PER_BATCH] for first in range(0, cuts, CUTS_PER_BATCH)]


def batch_name(batch: range) -> str:
    """Return the test id of a batch, such as "cuts-11-20"."""
    return f"cuts-{batch.start + 1}-{batch.stop}"
