"""The web console: an unprivileged web server that shows the agent's reports and forwards commands.

Start at `server`. The pages are the JavaScript modules in `static`, which need no build step.
"""
