"""Whom a running node takes for a member: the lead's lists, reloads of its file, and former keys."""
