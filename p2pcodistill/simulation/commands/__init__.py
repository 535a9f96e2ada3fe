"""The commands `simulate` and `compare`."""

from p2pcodistill.cli.parsing import Commands
from p2pcodistill.simulation.commands.compare import add_compare
from p2pcodistill.simulation.commands.simulate import add_simulate


def add_commands(commands: Commands) -> None:
    """Add these commands to those of the command line."""
    add_simulate(commands)
    add_compare(commands)
