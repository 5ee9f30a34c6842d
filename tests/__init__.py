"""The test suite, the demo and the benchmarks. This package is never installed."""
