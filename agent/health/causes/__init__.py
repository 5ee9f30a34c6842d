"""Groups the symptoms of the cluster by fault, each with its remedy. Start at `causes`."""
