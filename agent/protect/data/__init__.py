"""Plans an application's mirror, and moves its data there under a journal. Start at `migration`."""
