"""The ways in which a site learns from the others."""
