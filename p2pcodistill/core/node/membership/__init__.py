"""Whom a running node takes for a member: changes of trust, reloads of its file, and former keys."""
