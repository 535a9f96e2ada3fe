"""Copies and parts of the user's model: what travels, how it is copied and run, and what it takes of the device."""
