"""Turns what earlier releases have stored into today's formats, so that no other folder has to know theirs.

There is a module each for a site's file, the run folder, events, training state and contributions. Their functions take
plain data and return new data, and never write. Names and numbers in them are part of a stored format, so none is imported.
"""
