"""The command `node` for a data frame, and a site's results as an object."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, Self

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.consortium.membership import with_run_file
from p2pcodistill.core.config.site import run_folder_of
from p2pcodistill.core.config.strict import flags_of, load_toml, override, parse_model
from p2pcodistill.core.runfolder import (
    BASELINE_FOLDER,
    CONFIG_FILE,
    OWN_MODEL_FILE,
    RECOMMENDATION_FILE,
    RunPaths,
    is_locked,
    lock_folder,
    require_own,
)
from p2pcodistill.core.telemetry.state.ending import tell_endings
from p2pcodistill.errors import ConfigError, FolderInUseError, RunFolderError
from p2pcodistill.notebook.command import run_command
from p2pcodistill.notebook.frames import Data
from p2pcodistill.notebook.grid import ResultTable, read_csv
from p2pcodistill.notebook.model import Model
from p2pcodistill.notebook.settings import assignments_of, path_of, pictures_here
from p2pcodistill.own_model.recommendation import find_recommended, forget
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.training.tasks.model_folder import read_json, refuse_script

_FRAMES = "data-frames"
_SOURCE = "run_site"


class SiteRun:
    """The results of one site, as `run_site` returns them.

    Attributes:
        folder: The site's run folder.
        name: The site's name.
        recommended: The best model for this site: `global`, `own` (personalised) or `lone` (the local-only
            baseline). None if no models were compared.
    """

    def __init__(self, folder: Path) -> None:
        self.folder, self.name = folder, str(read_json(folder / CONFIG_FILE).get("name"))
        self._state = SiteHistory.read(RunPaths(folder).events).state
        compared = self._state.scores.compared
        self.recommended = None if compared is None else compared.recommended

    @classmethod
    def load(cls, folder: str | Path) -> Self:
        """Read the results of a site, also of one that the command `node` has run.

        Args:
            folder: Its run folder, such as `runs/trial-tokyo`.

        Returns:
            The run.

        Raises:
            ConfigError: No site has run in that folder.
        """
        path = path_of(folder, "folder").absolute()
        if not (path / CONFIG_FILE).is_file():
            raise ConfigError(f"no site has run in {path}: name a run folder, such as runs/trial-tokyo")
        return cls(path)

    def model(self, which: Literal["global", "own", "lone", "recommended"] = "global") -> Model:
        """Load one of the site's models.

        Args:
            which: `global` is the one that the run has ended with, also if the site only codistils. `own` is made from it
                for this site, and `lone` is trained on this site's rows alone.

        Returns:
            The model.

        Raises:
            ConfigError: The site has no such model, or has trained with a script, whose results `load_weights` loads.
        """
        if which == "global":
            return Model(self.folder)
        if which == "recommended" and (self.folder / RECOMMENDATION_FILE).exists():
            return Model(find_recommended(self.folder))
        files = {"own": self.folder / OWN_MODEL_FILE, "lone": RunPaths(self.folder / BASELINE_FOLDER).model}
        if which not in (*files, "recommended"):
            raise ConfigError(f"there is no model {which!r}: choose 'global', 'own', 'lone' or 'recommended'")
        for path in (files[which].with_suffix(""), files[which]) if which in files else ():
            if path.exists():
                return Model(path)
        refuse_script(self.folder, "alone" if which == "lone" else "kept")
        needed = "trains_baseline=True" if which == "lone" else "a global model with own_model_share above 0"
        raise ConfigError(f"{self.folder} has no {which} model: that takes a finished run with {needed}")

    def to_frame(self) -> Any:
        """Return the metrics of the site's models on its validation data.

        Returns:
            A data frame with a row for each model, and a column for each metric. Without a global model, the one
            that the site has ended with is called `final`.

        Raises:
            ConfigError: pandas is not installed.
        """
        return ResultTable("", "model", self._figures()).to_frame()

    def table_one(self) -> Any:
        """Table 1 of an exact regression, which describes the pooled rows of all sites.

        Returns:
            A data frame of texts, as a paper prints them.

        Raises:
            ConfigError: The run has none, or pandas is not installed.
        """
        from p2pcodistill.training.regression.paper_table import TABLE_ONE_FILE

        if not (file := self.folder / TABLE_ONE_FILE).is_file():
            raise ConfigError(
                "only an exact regression has a Table 1: train a table with sums={}, and no hidden_sizes"
            )
        return read_csv(file).set_index(["column", "figure"])

    def _figures(self) -> dict[str, dict[str, float]]:
        scores = self._state.scores
        if (compared := scores.compared) is None:
            name = "global" if self._state.has_global_model or self._state.is_exact else "final"
            return {name: dict(scores.figures)} if scores.figures else {}
        loss_name = compared.loss_name.replace(" ", "_")
        return {
            name: {loss_name: loss, **compared.metrics.get(name, {})}
            for name, loss in compared.losses.items()
        }

    def _grid(self) -> ResultTable:
        scores, rows = self._state.scores, "validation rows"
        num_rows = scores.num_rows if scores.compared is None else scores.compared.num_rows
        if scores.compared is not None and scores.compared.num_folds:
            rows = f"rows, by {scores.compared.num_folds}-fold cross-validation"
        notes = [f"The {self.recommended} model is recommended here."] if self.recommended else []
        title = f"{self.name}, on its {f'{num_rows:,} ' if num_rows else ''}{rows}"
        return ResultTable(title, "model", self._figures(), [*notes, *tell_endings(self.name, self._state)])

    def __repr__(self) -> str:
        return str(self._grid())

    def _repr_html_(self) -> str:
        return self._grid().to_html()


def run_site(
    data: Any = None,
    file: str | Path | None = None,
    *,
    held_out: Any = None,
    verbose: bool = True,
    **settings: Any,
) -> SiteRun:
    """Run one site with a built-in task, like the command `p2pcodistill node`, and block until it has finished.

    During the run, a data frame is stored as a file in the run folder. To resume, call this again with the same
    data.

    Args:
        data: A data frame, whose index is ignored, or the paths of this site's data. By default, the data named in
            `file`.
        file: The site's configuration file, such as the one written by `p2pcodistill accept`.
        held_out: The validation data, in the same form. By default, a part of `data` is held out.
        verbose: Whether to print the progress.
        **settings: Any keys of the configuration, with tables as dictionaries. They override those of `file`.
            Relative paths in them start from the folder of `file`, or else from the current folder.

    Returns:
        The site's metrics and models.

    Raises:
        ConfigError: A key is invalid.
        DataError: The data do not match the task.
        UserError: Any other error for which the command would exit with a non-zero status.
        KeyboardInterrupt: The call was interrupted. The site has saved a checkpoint and stopped.
        CancelledError: asyncio cancelled the calling task, or the wait for its thread. The site has stopped.

    Examples:
        ```python
        run = p2pcodistill.run_site(patients, "tokyo.toml")
        risks = run.model("recommended").predict_proba(new_patients)[:, 1]
        ```
    """
    if file is None and isinstance(data, str | Path) and str(data).endswith(".toml"):
        raise ConfigError(f"{data} was given as the data: write run_site(file={str(data)!r})")
    path = None if file is None else path_of(file, "file").absolute()
    table, base_folder = ({}, Path.cwd()) if path is None else (load_toml(path), path.parent)
    assignments = assignments_of(settings, table)
    source = _SOURCE if path is None else str(path)
    whole = with_run_file(override(table, assignments), base_folder, source=source)
    keywords = dict.fromkeys(flags_of(assignments), _SOURCE)
    config = parse_model(NodeConfig, _with_any_data(whole, data, held_out), source=source, flags=keywords)
    if not config.uses_task and (data is not None or held_out is not None):
        raise ConfigError(
            f"{config.name} trains no built-in task, so nothing would read these data: leave them out"
        )
    folder = run_folder_of(config, base_folder)
    frames = {name: Data(given, name) for name, given in (("data", data), ("held_out", held_out))}
    for name, frame in frames.items():
        if (frame.is_frame or frame.paths) and name in (settings.get("task") or ()):
            raise ConfigError(f"{name} is given twice: remove it from task")

    def reword(message: str) -> str:
        for frame in frames.values():
            message = frame.reword(message)
        return message.replace("the command line:", f"{_SOURCE}:")

    with _written(frames, folder) as rows:
        paths = {name: [*map(str, frame.paths)] for name, frame in frames.items() if frame.paths}
        assignments += assignments_of({"task": paths}, {"task": {}})
        if rows:
            assignments += pictures_here({}, whole)
        run_command(["node"], {"file": path, "set": assignments}, rows=rows, reword=reword, verbose=verbose)
    return SiteRun(folder)


def _with_any_data(table: dict[str, Any], data: object, held_out: object) -> dict[str, Any]:
    """Some keys need data. Where these will be follows from the other keys."""
    given = [name for name, each in (("data", data), ("held_out", held_out)) if each is not None]
    return override(table, [f'task.{name}=["{name}"]' for name in given])


@contextlib.contextmanager
def _written(frames: Mapping[str, Data], run_folder: Path) -> Iterator[list[Path]]:
    """The folders that hold the data frames within this context. Their place is the same in every call, since a run only
    resumes with the same paths."""
    if not any(frame.is_frame for frame in frames.values()):
        yield []
        return
    folder, is_new = run_folder / _FRAMES, not run_folder.exists()
    if is_locked(run_folder):
        raise FolderInUseError(
            f"another node is running in {run_folder}: stop it first, or choose another run folder"
        )
    require_own(run_folder)
    with contextlib.ExitStack() as stack:
        try:
            run_folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            if is_new:
                stack.callback(_remove_if_empty, run_folder)
            folder.mkdir(exist_ok=True, mode=0o700)
            stack.enter_context(lock_folder(folder, "site"))
            stack.callback(forget, folder)
            for frame in frames.values():
                frame.write_into(folder)
        except OSError as error:
            raise RunFolderError(f"cannot use the run folder {run_folder}: {error.strerror}") from None
        yield [folder]


def _remove_if_empty(folder: Path) -> None:
    with contextlib.suppress(OSError):
        folder.rmdir()
