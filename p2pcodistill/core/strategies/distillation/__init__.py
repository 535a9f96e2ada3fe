"""Codistillation: the student learns from the predictions of its teachers. Begin with `strategy`."""
