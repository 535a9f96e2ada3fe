"""Fetching frames: which ones, in which chunks, and from whom. Begin with `transfers`."""
