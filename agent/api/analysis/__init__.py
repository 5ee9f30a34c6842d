"""Pure functions of reports: verdicts, timelines, availability and metrics."""
