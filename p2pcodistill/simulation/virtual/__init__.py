"""Runs the code of real sites in virtual time, in one process. Begin with `run`."""
