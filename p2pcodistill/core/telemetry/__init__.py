"""The events that nodes and ranks report, and the log that holds them."""
