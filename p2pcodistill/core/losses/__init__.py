"""What a model's outputs mean, and the losses between the outputs of two models."""
