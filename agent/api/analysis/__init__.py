"""Pure functions that derive health verdicts, timelines, availability and metrics from the API's reports."""
