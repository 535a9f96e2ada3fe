"""Changes to a running node's membership: revoking and restoring members, reloading its configuration file, and members'
former keys."""
