"""A mock AWS account: moto with atomic calls, IAM enforcement, IMDSv2, and routes that steer packets.

`planning` derives an `Account` from a configuration, and `Cloud` controls the process that serves it. Only
the package `server` runs in that process, and needs the extra `mock`.
"""
