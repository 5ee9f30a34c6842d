"""Creates a cluster: `kage init`, `kage join`, `kage node invite` and `kage aws setup`.

Each command inspects the current state and plans the missing changes, so it can be repeated. Start at `init`,
or at `aws.setup` for the account.
"""
