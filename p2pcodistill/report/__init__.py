"""What people see of a run. All of it is made from the event logs: `history` folds them, `summary` has the figures."""
