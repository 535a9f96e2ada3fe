"""Checkpoints that travel in fragments, each of which its owning rank encodes and decodes. Begin with `base`."""
