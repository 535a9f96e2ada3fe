"""The training thread's side of the global model: the weights, the optimizer and the frozen teacher."""
