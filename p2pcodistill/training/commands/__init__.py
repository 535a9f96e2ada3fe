"""The commands of the built-in tasks and of their saved models, and what these tasks add to `node`."""
