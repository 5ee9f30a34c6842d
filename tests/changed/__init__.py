"""The runner of `make test-changed`, which selects checks and tests from the changed files."""
