"""A site's own model, which is codistilled from the global one, and how both compare with training alone."""
