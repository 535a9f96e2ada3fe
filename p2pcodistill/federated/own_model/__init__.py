"""A site's own model, which is codistilled from the global one, and the recommendation which of the two to use."""
