"""The `Codistiller`, which a training loop calls. It publishes checkpoints, synchronises the ranks, and runs the
strategies by which the model learns from other sites."""
