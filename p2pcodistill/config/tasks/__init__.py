"""The keys of the table `[task]`, with one model for each task."""
