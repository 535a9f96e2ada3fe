"""The result of a run as a file: writing the kept model, and loading it or the consensus into a model of the user."""
