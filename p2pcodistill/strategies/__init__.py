"""The ways in which a site learns from the others. Each is a `base.Strategy`, which the codistiller calls."""
