"""The commands of the built-in tasks and of their saved models, and what these tasks add to `node`."""

from p2pcodistill.cli.parsing import Commands
from p2pcodistill.training.commands.evaluate import add_evaluate
from p2pcodistill.training.commands.job import add_job
from p2pcodistill.training.commands.own_model import add_own_model
from p2pcodistill.training.commands.predict import add_predict
from p2pcodistill.training.commands.vocabulary import add_vocabulary


def add_commands(commands: Commands) -> None:
    """Add these commands to those of the command line."""
    add_evaluate(commands)
    add_predict(commands)
    add_own_model(commands)
    add_job(commands)
    add_vocabulary(commands)
