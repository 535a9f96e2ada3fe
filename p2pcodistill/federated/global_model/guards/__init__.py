"""The guards that keep diverged or harmful updates out of the global model."""
