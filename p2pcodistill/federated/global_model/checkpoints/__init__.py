"""Saved checkpoints of the global model, and rolling a run back to one of them.

Each site writes checkpoints on its own schedule (`writer`), and thins them out (`retention`). A rollback makes one of
them the run's initial weights: all members' contributions begin at zero again, and a member that lacks these weights
downloads them (`download`). `store` has the format, and `start` loads a checkpoint into the model.
"""
