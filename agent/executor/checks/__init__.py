"""The health checks of resources. Start at `health_checks`, which schedules what `probe` runs."""
