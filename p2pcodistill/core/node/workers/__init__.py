"""A site's workers as its node sees them: something that trains until it has finished, and messages to and from rank 0."""
