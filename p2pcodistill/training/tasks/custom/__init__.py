"""The task `custom`: a class of the user's own."""
