"""Checkpoints on their way between sites: snapshots of tensors, their signed manifests, and chains of frames."""
