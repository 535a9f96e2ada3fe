"""Who teaches whom: graphs given by name or file, schedules of graphs, and their statistics and pictures."""
