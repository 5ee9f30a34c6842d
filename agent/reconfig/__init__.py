"""Configuration changes at run time: reload, cluster-wide apply, rolling restart and drift detection."""
