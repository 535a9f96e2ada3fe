"""Runtime checks of a user's training script, for mistakes that would otherwise train on silently. `registry` lists them
all."""
