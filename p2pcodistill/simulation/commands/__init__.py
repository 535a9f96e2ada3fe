"""The commands `simulate` and `compare`."""
