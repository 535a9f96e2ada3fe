"""Runs the sites of a scenario as real processes, over emulated links. Begin with `run`."""
