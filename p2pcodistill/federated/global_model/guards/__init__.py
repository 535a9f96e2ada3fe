"""What keeps a diverged or harmful contribution out of the global model."""
