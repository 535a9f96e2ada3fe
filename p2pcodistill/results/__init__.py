"""The result of any run: writing and testing the kept model, and loading it or the consensus into a model of the user."""
