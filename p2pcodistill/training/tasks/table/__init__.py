"""The task `table`: a linear model or a small network that predicts one column of a table from the others."""
