"""What `node --check` tries before a run."""
