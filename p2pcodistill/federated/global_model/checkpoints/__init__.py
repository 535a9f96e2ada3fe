"""Checkpoints of the global model, and rollbacks to them.

Each site writes checkpoints when it sees fit (`keeper`), and thins them out (`retention`). A rollback makes one of them the
start of the run: all contributions begin at zero again, and a member that lacks these weights fetches them (`download`).
`store` has the format, and `start` puts a checkpoint into the model.
"""
