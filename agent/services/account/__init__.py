"""Services that watch the AWS account for changes by other tools, and delete unused routes.

Start at `monitor`, which repeats the account checks on each node through a session with a `budget`. The kits
repair their own settings (`recovery_kits.aws.account_kit`).
"""
