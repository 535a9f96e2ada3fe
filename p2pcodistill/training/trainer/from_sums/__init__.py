"""What the reference loop takes from sums: its length, the class frequencies, the head, and whether it has converged."""
