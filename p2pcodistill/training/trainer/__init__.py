"""The reference training loop, which trains a task: its optimizer and training checkpoints. Begin with `loop`."""
