"""A run that one site leads: its signed file, invitations, and the list of members. Begin with `run_file`.

`cards` are what members publish about themselves, with or without a lead.
"""
