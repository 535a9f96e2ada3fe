"""Observes what happens to a model's weights between two calls of `step`. Begin with `observer`."""
