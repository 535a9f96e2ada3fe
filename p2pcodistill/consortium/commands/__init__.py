"""The commands that set up a run and change its members. `arguments` lists them."""

from p2pcodistill.consortium.commands.arguments import add_commands

__all__ = ["add_commands"]
