"""The guided set-up: subcommands that show a plan, ask for confirmation, and can be repeated."""
