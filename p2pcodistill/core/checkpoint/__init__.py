"""The checkpoints that sites exchange: snapshots of a model's tensors, their compression into *frames*, the signed
manifests of these frames, and their storage."""
