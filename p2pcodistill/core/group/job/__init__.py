"""*Jobs*: training ranks that the user launches, on one or several machines, and that attach to their site's node over
TCP."""
