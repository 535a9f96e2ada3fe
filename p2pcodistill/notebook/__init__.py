"""`compare`, a site and its models from Python, with data frames and with results as objects.

What trains is the command itself, in a process of its own (`command`). So the caller's event loop, signal handlers, logging,
threads and random states stay as they are. Importing this package loads neither torch nor pandas.
"""

from p2pcodistill.notebook.comparison import Comparison, compare
from p2pcodistill.notebook.model import Evaluation, Model, load_model
from p2pcodistill.notebook.site import SiteRun, run_site

__all__ = ["Comparison", "Evaluation", "Model", "SiteRun", "compare", "load_model", "run_site"]
