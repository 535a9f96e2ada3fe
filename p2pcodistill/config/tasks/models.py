"""The names of `config.tasks`, for modules that still import them from here."""

from p2pcodistill.config.tasks import *  # noqa: F403
