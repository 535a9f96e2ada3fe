"""A run that one site leads: its signed file, invitations, and the list of members. Begin with `run_file`."""
