"""The task `clicks`: click-through prediction on data in Criteo's format."""
