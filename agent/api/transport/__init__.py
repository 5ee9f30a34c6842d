"""HTTP plumbing that the API and the console share: listeners, responses and credentials."""
