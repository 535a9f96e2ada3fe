"""The training thread's side of the global model: the weights, the optimizer state, and distillation from a frozen copy
of the model."""
