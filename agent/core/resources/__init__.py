"""The state machine that starts, checks and stops one hierarchy's resources on this node."""
