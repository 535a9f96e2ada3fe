"""The distillation losses, and the kinds of model outputs that they compare."""
