"""The command `compare` for a data frame, and its results as an object."""

from __future__ import annotations

import re
import statistics
from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Self

from pydantic import BaseModel, ValidationError

from p2pcodistill.core.config.strict import StrictModel, load_toml, parse_model
from p2pcodistill.errors import ConfigError, DataError, RunFolderError
from p2pcodistill.metrics.scores import few_rows_caveat
from p2pcodistill.notebook.command import run_command
from p2pcodistill.notebook.frames import Data
from p2pcodistill.notebook.grid import ResultTable
from p2pcodistill.notebook.model import Model
from p2pcodistill.notebook.settings import assignments_of, inline, path_of, pictures_here
from p2pcodistill.own_model.recommendation import forget
from p2pcodistill.simulation.comparison.layout import (
    ALL_SITES,
    OF_A_SCENARIO,
    RESULTS_FILE,
    ROWS,
    TABLES,
)
from p2pcodistill.simulation.files import create_run_folder
from p2pcodistill.training.data.columns import listed
from p2pcodistill.training.data.formats.data_frames import plain

_FLAGS = re.compile(r"--(site-column|split-column|dirichlet|sizes|sites|sample|seeds|test)\b")
_FRAMES = "data-frames"


class _Dealing(StrictModel):
    site_column: str | None
    dirichlet: float | None
    sites: int | None
    sizes: tuple[int, ...] | None
    sample: int | None
    split_column: str | None
    seeds: tuple[int, ...]


class _Stored(BaseModel):
    """`comparison.json`, where sites go by their names in the simulation. Earlier releases wrote no keys with defaults."""

    metric: str
    seeds: tuple[int, ...]
    num_training_rows: dict[str, int]
    num_test_rows: dict[str, int]
    values: dict[str, dict[str, list[float]]]
    log_losses: dict[str, dict[str, list[float]]] = {}
    site_labels: dict[str, str] = {}
    models: dict[str, dict[str, list[str]]] = {}
    format: dict[str, Any] = {}


class Comparison:
    """The results of `compare`.

    Attributes:
        folder: The folder with the models, the metrics and the report `latest/report.html`.
        metric: The name of the task's main metric, such as `accuracy`.
        seeds: The seeds with which each arm was trained.
        sites: The names of the sites: the values of `site_column`, as strings.
        arms: The training modes that were compared, such as `alone` (the local-only baseline), `fedavg`,
            `global-model`, `own-model` (the personalised model) and `pooled`.
    """

    def __init__(self, folder: Path, stored: _Stored) -> None:
        self.folder, self.metric, self.seeds, self._stored = folder, stored.metric, stored.seeds, stored
        self._names = {self._label(name): name for name in stored.num_training_rows if name != ALL_SITES}
        self.sites, self.arms = tuple(self._names), tuple(stored.values[ALL_SITES])

    @classmethod
    def load(cls, folder: str | Path) -> Self:
        """Load a finished comparison, including one made by the command `compare`.

        Args:
            folder: Its folder, such as `runs/compare-20270104-093000`.

        Returns:
            The comparison.

        Raises:
            ConfigError: There is none in that folder.
        """
        path = path_of(folder, "folder").absolute()
        try:
            return cls(path, _Stored.model_validate_json((path / RESULTS_FILE).read_bytes()))
        except OSError, ValidationError, KeyError:
            raise ConfigError(
                f"{path / RESULTS_FILE} is missing or corrupted: name the folder of a comparison that has finished"
            ) from None

    def to_frame(self, metric: str | None = None, *, seed: int | None = None) -> Any:
        """Return each training mode's metric on the test data.

        Args:
            metric: `log_loss`, or by default the task's main metric.
            seed: One of `seeds`; by default the mean over all.

        Returns:
            A data frame with a column for each arm, a row for each site that has test rows, and the row `all sites`.

        Raises:
            ConfigError: There is no such metric or seed, or pandas is not installed.
        """
        tables = {self.metric: self._stored.values}
        if self._stored.log_losses:
            tables["log_loss"] = self._stored.log_losses
        table = tables[_one_of(tables, self.metric if metric is None else metric, "metric")]
        return ResultTable("", "site", self._means(table, seed)).to_frame()

    def model(self, arm: str = "global-model", site: object = None, *, seed: int | None = None) -> Model:
        """Load a model that the comparison has trained.

        Args:
            arm: One of `arms`.
            site: One of `sites`. It is needed where each has a model of its own, as in `alone` and `own-model`.
            seed: One of `seeds`; by default the first.

        Returns:
            The model.

        Raises:
            ConfigError: There is no such arm, site or seed, or the site is needed.
        """
        if not self._stored.models:
            raise ConfigError(
                f"{self.folder} is of an earlier release: give load_model the folder of a site in it"
            )
        by_site = self._stored.models[_one_of(self._stored.models, arm, "arm")]
        name = (
            ALL_SITES
            if site is None
            else self._names[_one_of(self._names, " ".join(str(site).split()), "site")]
        )
        if (paths := by_site.get(name, by_site.get(ALL_SITES))) is None:
            raise ConfigError(
                f"in the arm {arm!r}, each site has another model: choose a site ({listed(self.sites)})"
            )
        recodings = [f"task.format.{key}={inline(value, key)}" for key, value in self._stored.format.items()]
        return Model(self.folder / paths[0 if seed is None else self._place_of(seed)], recodings)

    def _label(self, name: str) -> str:
        label = self._stored.site_labels.get(name, name)
        return name if label == ALL_SITES else label

    def _place_of(self, seed: int) -> int:
        seeds = [*map(str, self.seeds)]
        return seeds.index(_one_of(seeds, str(seed), "seed"))

    def _means(
        self, table: dict[str, dict[str, list[float]]], seed: int | None
    ) -> dict[str, dict[str, float]]:
        chosen = range(len(self.seeds)) if seed is None else [self._place_of(seed)]
        return {
            self._label(row): {
                arm: statistics.fmean(of[each] for each in chosen) for arm, of in by_arm.items()
            }
            for row, by_arm in table.items()
        }

    def _grid(self) -> ResultTable:
        stored, means = self._stored, self._means(self._stored.values, None)
        rows = {
            self._label(row): {
                "training rows": stored.num_training_rows[row],
                "test rows": stored.num_test_rows[row],
            }
            | {arm: means[self._label(row)].get(arm) for arm in self.arms}
            for row in stored.values
        }
        notes = []
        if len(rows) > 1:
            notes.append(
                f"Each site's model is tested on that site's rows; for {ALL_SITES}, on the rows of all."
            )
        if few := [self._label(row) for row, count in stored.num_test_rows.items() if few_rows_caveat(count)]:
            notes.append(f"There are too few test rows for a reliable figure at {', '.join(few)}.")
        over = "one seed" if len(self.seeds) == 1 else f"mean of {len(self.seeds)} seeds"
        return ResultTable(f"{self.metric.replace('_', ' ')} on the test rows ({over})", "site", rows, notes)

    def __repr__(self) -> str:
        return str(self._grid())

    def _repr_html_(self) -> str:
        return self._grid().to_html()


def compare(
    data: Any,
    file: str | Path | None = None,
    *,
    site_column: Any = None,
    dirichlet: float | None = None,
    sites: int | None = None,
    sizes: Sequence[int] | None = None,
    sample: int | None = None,
    split_column: Any = None,
    test: Any = None,
    seeds: Sequence[int] = (0,),
    runs: str | Path = "runs",
    verbose: bool = True,
    **settings: Any,
) -> Comparison:
    """Compare local, federated and pooled training on one table, like the command `p2pcodistill compare`.

    The table is partitioned among simulated sites on this machine, by one of `site_column`, `dirichlet` and `sizes`.
    Unlike the command, this leaves no copy of the data in the comparison's folder.

    Args:
        data: A data frame, whose index is ignored, or the paths of tables.
        file: A TOML file with the table `[task]`, such as a site's configuration.
        site_column: Partition by this column, which names the site of each example.
        dirichlet: Partition each class by a Dirichlet draw: 0.1 gives strong label skew, and 100 almost IID sites.
        sites: The number of sites for `dirichlet`; by default 4.
        sizes: Partition at random, into sites with these numbers of examples.
        sample: Use only a random sample of this many examples, or groups of examples.
        split_column: The column that marks each example as `train` or `test`. By default, a fifth of each site's
            examples is held out for testing.
        test: A data frame or paths of tables, on which all models are tested instead.
        seeds: Repeat the training with each of these seeds. The first one also determines the partition.
        runs: The folder in which the comparison's folder is created.
        verbose: Whether to print a line for each completed job. Warnings are always printed.
        **settings: Tables of the configuration as dictionaries, above all `task`. Their keys override those of
            `file`.

    Returns:
        The metrics and models of all training modes.

    Raises:
        ConfigError: An argument or a key is invalid.
        DataError: The data do not match the task.
        RunFolderError: `runs` is not writable.
        UserError: Any other error for which the command would exit with a non-zero status.
        KeyboardInterrupt: The call was interrupted. Its processes have been stopped, and its folder removed.

    Examples:
        ```python
        task = {"name": "table", "label_column": "disease", "classes": [0, 1]}
        comparison = p2pcodistill.compare(patients, task=task, site_column="hospital")
        comparison.to_frame("log_loss")
        ```
    """
    columns = {"site_column": site_column, "split_column": split_column}
    given = {key: None if name is None else str(name) for key, name in columns.items()}
    given |= plain({"dirichlet": dirichlet, "sites": sites, "sizes": sizes, "sample": sample, "seeds": seeds})
    dealing = parse_model(_Dealing, given, source="compare")
    if [dealing.site_column, dealing.dirichlet, dealing.sizes or None].count(None) != 2:
        raise ConfigError("say how the rows are dealt: give one of site_column, dirichlet and sizes")
    if split_column is not None and test is not None:
        raise ConfigError("give either split_column or test")
    if not dealing.seeds:
        raise ConfigError("seeds is empty: give one or more, such as [0]")
    for key in settings:
        if key not in (known := (*TABLES, *OF_A_SCENARIO)):
            raise ConfigError(f"compare takes no {key!r}: its settings are {', '.join(known)}")
    path = None if file is None else path_of(file, "file").absolute()
    if path is None and "task" not in settings:
        raise ConfigError("say what to train: give task={'name': 'table', 'label_column': ...}, or a file")
    table = {} if path is None else load_toml(path)
    frames = Data(data, "data"), Data(test, "test")
    assignments = assignments_of(settings, table) + pictures_here(settings, table) * frames[0].is_frame
    folder = create_run_folder(path_of(runs, "runs"), "compare", datetime.now()).absolute()
    dealt = re.compile(
        rf"{re.escape(str(folder))}/(?:(?:train|validation|test)/([\w.-]+)|validation|test)\.jsonl(?:, line \d+)?"
    )

    def reword(message: str) -> str:
        message = dealt.sub(lambda found: f"data of {found[1]}" if found[1] else "data", message)
        for frame in frames:
            message = frame.reword(message)
        return _FLAGS.sub(lambda flag: flag[1].replace("-", "_"), message)

    rows = [folder / name for name in (_FRAMES, *ROWS)]
    try:
        try:
            rows[0].mkdir()
            for frame in frames:
                frame.write_into(rows[0])
        except OSError as error:
            raise RunFolderError(f"cannot write to {folder}: {error.strerror}") from None
        options = dealing.model_dump() | {"file": path, "folder": folder, "set": assignments}
        options |= {"data": frames[0].paths, "test": frames[1].paths, "is_brief": True}
        run_command(
            ["compare", "FILE", "--sizes=1"],
            options,
            rows=rows,
            reword=reword,
            verbose=verbose,
        )
    except (
        ConfigError,
        DataError,
        RunFolderError,
        KeyboardInterrupt,
    ):  # after other errors, its logs may help
        forget(folder)
        raise
    return Comparison.load(folder)


def _one_of(names: Iterable[str], name: str, what: str) -> str:
    if name not in (known := [*names]):
        raise ConfigError(f"there is no {what} {name!r}: choose one of {listed(known)}")
    return name
