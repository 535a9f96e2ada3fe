"""The checks of a user's script, for mistakes that would train on without an error. `registry` lists them all."""
