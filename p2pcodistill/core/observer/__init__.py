"""Observes how a model's weights change between two calls of `Codistiller.step`. Begin with `observer`."""
