"""A job that its own launcher starts, on one or several machines, and that attaches to its node over TCP."""
