"""The runner of `make test-long`, which divides the long tests into named, resumable slices."""
