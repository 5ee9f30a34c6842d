"""Backups of mirrored data as EBS snapshots: taking, copying, expiring, testing and restoring them.

The snapshots' tags are the only catalogue. Start at `mirror_snapshot`, which takes one backup. `retention`
decides which snapshots to delete, and `pruning` deletes them. The agent imports only `service`, which runs
each pass of `schedule` in a child process.
"""
