"""Works with the user's `nn.Module`: selects the tensors that sites exchange, copies and runs the model, and accounts for
its device memory."""
