"""File utilities for all packages: text encodings, atomic writes, permissions, and the limit on open files."""
