"""What strategies check on a script's first batches: what its outputs mean, and whether a teacher can run on them."""
