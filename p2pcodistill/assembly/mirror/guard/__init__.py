"""A folder for the PYTHONPATH of a simulated script, so that Python runs `sitecustomize` before it."""
