"""Benchmarks that measure the cluster and compare the results with its performance budgets (`make bench`)."""
