"""Asks the site's validation about weights and teachers, within one budget of time."""
