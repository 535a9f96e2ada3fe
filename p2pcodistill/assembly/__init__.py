"""A whole site: its file, its plan, its events, its state, and `join`.

Each extends a base class of the core, and asks the features that the site uses for their parts. Begin with `features`.
"""
