"""The tests of `test_stock_debian_12.py` on Debian 13, in a module of their own so that they are a slice."""

from tests.lab.test_stock_debian_12 import *  # noqa: F403 (this keeps the order of the tests)

RELEASE = "13"
