"""Readers that tasks share: tables, folders, data sets of the hub, and the split into training and validation data."""
