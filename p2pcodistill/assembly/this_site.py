"""What a training script may know of its site before it has data or a model."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pcodistill.core.config.site import RUN_FOLDER_VARIABLE
from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.core.group.job.key import is_in_job, read_job
from p2pcodistill.core.runfolder import open_job_folder
from p2pcodistill.errors import ConfigError

NUMBER_VARIABLE = "P2PCODISTILL_SITE_NUMBER"
NUM_SITES_VARIABLE = "P2PCODISTILL_NUM_SITES"
SEED_VARIABLE = "P2PCODISTILL_SEED"
SIMULATION_VARIABLE = "P2PCODISTILL_SIMULATION"


@dataclass(frozen=True, slots=True)
class Site:
    """Describes the site at which the script runs. `p2pcodistill.site()` returns it.

    Attributes:
        name: The site's name.
        number: Its index among the members that train, starting at 0. Members that only test are numbered after
            them.
        num_sites: The number of members that train.
        seed: The seed of the run: `training.seed` in the site's configuration.
        folder: Where the script should save its checkpoints and its model. Only its owner has access to it.
        only_tests: Whether the site only tests the other sites' models. Its script should then call `finish` right
            after `join`.
    """

    name: str
    number: int
    num_sites: int
    seed: int
    folder: Path
    only_tests: bool = False

    def partition(self, labels: Iterable[Any], *, dirichlet: float | None = None) -> list[int]:
        """Divide one data set among all sites, and return this site's part.

        Sites with the same labels and `seed` get disjoint parts that cover the data set. No global random number
        generator is used.

        Args:
            labels: The class of each example, as a list, array or tensor. An IID partition only uses their number.
            dirichlet: Divide each class by a draw from the Dirichlet distribution with this concentration (Hsu et al.
                2019): 0.1 gives strong label skew, and 100 almost none. By default, the parts are IID and of equal size.

        Returns:
            The indices of this site's examples, shuffled. A site that only tests gets none.

        Raises:
            ConfigError: The labels are no classes, or there are too few examples for so many sites.

        Examples:
            ```python
            shard = torch.utils.data.Subset(dataset, p2pcodistill.site().partition(dataset.targets, dirichlet=0.5))
            ```
        """
        from p2pcodistill.assembly.partition import partition  # late: nodes do not import NumPy

        parts = partition(labels, self.num_sites, self.seed, dirichlet)
        return parts[self.number] if self.number < self.num_sites else []


def site() -> Site:
    """Return this site's name and index, the number of sites, the run's seed, and a folder for the script's files.

    You can call it on any rank at any time, also before `join`. In a simulation, a site's local-only baseline gets
    the same index and seed. A script that runs without a node is site 0 of 1.

    The environment variables P2PCODISTILL_SITE_NUMBER, P2PCODISTILL_NUM_SITES and P2PCODISTILL_SEED take precedence.
    A job that you launch yourself must set the first two, because it only connects to its node in `join`.

    Returns:
        The description of the site.

    Raises:
        ConfigError: One of these variables is missing or invalid.
        RunFolderError: The job's folder is readable by other users, and its permissions cannot safely be restricted.

    Examples:
        ```python
        site = p2pcodistill.site()
        torch.manual_seed(site.seed)
        examples = examples[site.number :: site.num_sites]
        ```
    """
    from p2pcodistill.assembly.joining import read_group_spec  # late: the simulator does not import torch

    name = "alone"
    told = {NUMBER_VARIABLE: 0, NUM_SITES_VARIABLE: 1, SEED_VARIABLE: 0}
    if (spec := read_group_spec()) is not None:
        name = spec.site
        place = spec.place
        told = {
            NUMBER_VARIABLE: place.index,
            NUM_SITES_VARIABLE: place.num_members,
            SEED_VARIABLE: place.seed,
        }
    elif is_in_job():
        name = read_job().key.site
        if NUMBER_VARIABLE not in os.environ or NUM_SITES_VARIABLE not in os.environ:
            raise ConfigError(
                f"a job has to be told its place among the sites: export {NUMBER_VARIABLE} (from 0) and {NUM_SITES_VARIABLE}"
            )
        if RUN_FOLDER_VARIABLE in os.environ:
            open_job_folder(Path(os.environ[RUN_FOLDER_VARIABLE]))
    number, num_sites, seed = (_whole_number(variable, default) for variable, default in told.items())
    only_tests = spec is not None and spec.only_tests
    if number >= num_sites and not only_tests:
        raise ConfigError(
            f"there is no site number {number} of {num_sites}: count {NUMBER_VARIABLE} from 0, and set {NUM_SITES_VARIABLE}"
        )
    return Site(name, number, num_sites, seed, Path(os.environ.get(RUN_FOLDER_VARIABLE, ".")), only_tests)


def _whole_number(variable: str, default: int) -> int:
    text = os.environ.get(variable, str(default))
    if not text.isdecimal() or len(text) > 20:
        raise ConfigError(f"{variable} is {text[:40]!r}: set it to a whole number, from 0")
    return int(text)


class Simulation(StrictModel):
    """What the ranks of a script are told if it is compared with training alone, as JSON in `SIMULATION_VARIABLE`."""

    start_file: Path | None = None
    """Under `simulate`: exists once all sites are ready to train."""
    members: tuple[str, ...] = ()
    """The sites of the run that this one is compared with. The node of a baseline or of a pair does not know them all."""
    num_tokens: int | None = None
    """The budget of the global model that this run is compared with, unless only the script knows it."""
    num_shares: int = 1
    """The number of sites that share that budget."""
    num_budgets: int = 1
    """The number of sites whose budgets this run pools, if the script's budget is that of one site."""
    has_test_curve: bool = False
    """Whether the script's `test` is also called during training, for the plots of `simulate --metric`."""

    def budget(self, of_script: int | None) -> int | None:
        """The tokens for this run, if the script has passed these to `join`."""
        of_all = self.num_tokens or of_script
        return max(1, of_all * self.num_budgets // self.num_shares) if of_all else None


def read_simulation() -> Simulation | None:
    """None unless `simulate`, or a node with `trains_baseline`, has started this script."""
    if SIMULATION_VARIABLE not in os.environ:
        return None
    return Simulation.model_validate_json(os.environ[SIMULATION_VARIABLE])
