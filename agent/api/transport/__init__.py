"""HTTP infrastructure shared by the API and the web console: listeners, responses and credentials."""
