"""The web console: an unprivileged web server that shows the agent's reports and forwards commands."""
