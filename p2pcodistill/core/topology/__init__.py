"""The communication graph, which says which sites learn from which: graphs given by name or file, time-varying schedules
of graphs, and their statistics and pictures."""
