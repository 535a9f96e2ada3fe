"""The `Codistiller`, which a training loop calls: it publishes, keeps the ranks in step, and runs the strategies."""
