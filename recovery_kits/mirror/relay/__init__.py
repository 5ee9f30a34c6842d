"""The relay: a process on the source between the kernel's NBD client and a target's disk server.

The relay encrypts the connection with TLS. In async mode it also acknowledges writes before the target has
them.

A relay serves exactly one connection. It exits when either side closes, and it never reconnects. The other
side therefore sees an ordinary network failure, and the agent decides how to recover.

The relay needs no third-party packages and imports everything at startup, so a package upgrade does not
affect a running relay.
"""
