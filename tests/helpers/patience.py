"""How long a test waits for something that must happen: longer than it could take on any machine that still works.

It is below pytest's own time limit for a test, whose message could not say what was missing.
"""

GENEROUS_S = 150.0
