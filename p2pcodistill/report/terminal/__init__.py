"""The live view and `status`, for terminals and log files."""
