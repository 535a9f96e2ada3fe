"""The imports that the manuals and examples of earlier versions showed. A test runs this file, and mypy checks it."""

# ruff: noqa: F401, F811, I001
from p2pcodistill.cli import main
from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.codistill.criterion import Criterion
from p2pcodistill.codistill.outside import Exchange
from p2pcodistill.codistill.part import ModelPart, Published
from p2pcodistill.codistill.shared import Shared
from p2pcodistill.codistill.teachers import Forward
from p2pcodistill.config import CodistillationConfig, FramesConfig, NodeConfig, TrainingConfig
from p2pcodistill.config.site import GroupSpec, NodeConfig
from p2pcodistill.config.strict import PositiveInt
from p2pcodistill.config.tasks import TASKS
from p2pcodistill.config.tasks.base import DataSource
from p2pcodistill.data.examples import ExampleOrder
from p2pcodistill.errors import UserError
from p2pcodistill.group.task import Evaluation, Predictions, Task
from p2pcodistill.group.training import Training
from p2pcodistill.lightning import Codistillation
from p2pcodistill.notebook import Comparison, Evaluation as NotebookEvaluation, Model, SiteRun
from p2pcodistill.report.results import RESULT_FILE, SUMMARY_FILE
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.run_record import is_run_of, read_run_record
from p2pcodistill.simulation.scenario.file import load_scenario_table, scenario_digest
from p2pcodistill.simulation.scenario_file import scenario_digest
from p2pcodistill.simulation.synthetic.run import SyntheticRun
from p2pcodistill.simulation.virtual.synthetic_run import SyntheticRun
from p2pcodistill.strategies.base import Batch, Context, Link, Ranks, Strategy
from p2pcodistill.strict import StrictModel
from p2pcodistill.task_configs import (
    ClicksConfig,
    ImagesConfig,
    LanguageModelConfig,
    TextClassificationConfig,
)
from p2pcodistill.tasks.base import Evaluation, FineTuning, Predictions, Task
from p2pcodistill.tasks.offers import Offers
from p2pcodistill.tasks.saved import SavedModel
from p2pcodistill.tasks.table.saved import TableModel
from p2pcodistill.training.config import TASKS
from p2pcodistill.training.config.base import DataSource
from p2pcodistill.training.metrics.scores import Scores
from p2pcodistill.transformers import codistil
