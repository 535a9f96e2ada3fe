"""Runs a script without changing the user's files: for `simulate`, and for a site's baseline. Begin with `folders`."""
