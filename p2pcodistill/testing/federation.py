"""The sites of one test, from their keys and ports to the end of their last process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.assembly.mirror.folders import own_folder
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.config.site import START_FILE_VARIABLE
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.runfolder import lock_folder
from p2pcodistill.core.telemetry.node_events import GroupExited, GroupStarted, NodeStarted
from p2pcodistill.core.telemetry.state.waits import wait_in_words
from p2pcodistill.errors import ConfigError, GroupError, UserError
from p2pcodistill.notebook.command import command_environment
from p2pcodistill.notebook.settings import path_of
from p2pcodistill.simulation.loopback import Ports
from p2pcodistill.simulation.processes.site_process import LINGER_S, NODE_COMMAND, tied
from p2pcodistill.simulation.processes.start_line import StartLine
from p2pcodistill.testing.commands import Flags, Plan, plan_site, words_of
from p2pcodistill.testing.graphs import placed_sites, print_graph_notes
from p2pcodistill.testing.watched import POLL_S, Result, WatchedSite, end_all

if TYPE_CHECKING:
    import networkx

_LOOK_INTERVAL_S = 0.1


class Site(WatchedSite):
    """One site of a test.

    Attributes:
        name: Its name.
        run_folder: Its run folder.
        working_folder: The folder in which its script starts.
    """

    def __init__(
        self,
        name: str,
        log: Path,
        run_folder: Path,
        working_folder: Path,
        words: Sequence[str],
        environment: Mapping[str, str],
        check_all: Callable[[], None],
    ) -> None:
        super().__init__(name, log, run_folder)
        self.working_folder = self.node.working_folder = working_folder
        self._words, self._environment, self._check_all = words, environment, check_all
        self._is_end_known = False

    async def reaches(self, *, step: int) -> None:
        """Wait until the site has come to a step since its last start. It tells its step with each exchange, with each
        `log`, and about once a second, so it may be further by then.

        Args:
            step: The number of updates.

        Raises:
            GroupError: This site has ended before that step, or any site has failed.
        """
        state, read = SiteState(), self.news()

        def has_happened() -> bool:
            return any(state.update(record) and state.step >= step for record in read())

        await self.wait_for(has_happened, f"step {step}")

    async def kill(self) -> None:
        """Kill the node, as by `kill -9`, and wait until its ranks are gone, too.

        Raises:
            GroupError: It is not running.
        """
        self._require_running("kill")
        await self.node.kill()

    async def stop(self) -> Result:
        """Send the node SIGTERM, and wait until its ranks have written a checkpoint and it has ended.

        Returns:
            How it has ended.

        Raises:
            GroupError: It is not running.
        """
        self._require_running("stop")
        await self.node.end()
        return self.result()

    async def start(self, flags: Flags = ()) -> None:
        """Start the node again, with its key, port and run folder, and wait until it listens.

        Args:
            flags: Further flags for this start, such as `"-- --resume"`.

        Raises:
            GroupError: It is still running, it refuses to start, or a site had failed.
        """
        self._check_all()
        if self.node.is_running:
            raise GroupError(f"the site {self.name} is running: await its kill() or stop() before start()")
        await self._launch(flags)
        await self._listening()

    async def ended(self) -> Result:
        """Wait until the node has ended, in whatever way. Its failure then raises no error, here or later.

        Returns:
            How it has ended.

        Raises:
            GroupError: Another site has failed.
        """
        self._is_end_known = True
        await asyncio.sleep(0)  # under `gather`, the other sites' ends are then expected, too
        await self.wait_for(lambda: not self.node.is_running, "its end")
        return self.result()

    async def _launch(self, flags: Flags = ()) -> None:
        await self.launch([*tied(NODE_COMMAND), *words_of(self._words, flags)], self._environment)
        self._is_end_known = False

    async def _listening(self) -> None:
        """Wait until the node listens, or has ended well, as with `--check`. Later failures, and those of other sites, are
        left to the next wait, so that timing does not decide which call raises them."""
        read = self.news()
        while self.status != 0 and not any(record["event"] == NodeStarted.name for record in read()):
            if not self.node.is_running:
                self._is_end_known = True
                raise GroupError(self.ending(" before it listened"))
            await asyncio.sleep(POLL_S)

    def _check(self) -> None:
        self._check_all()

    def _require_no_failure(self) -> None:
        """Each failure is told once."""
        if self.status and not (self.node.is_expected_to_end or self._is_end_known):
            self._is_end_known = True
            raise GroupError(self.ending())

    def _require_running(self, deed: str) -> None:
        self._require_no_failure()
        if not self.node.is_running:
            raise GroupError(
                self.ending(f" before {deed}(): call that earlier, or let the site train for longer")
            )

    def _only_serves(self) -> bool:
        launches = (each["event"] for each in reversed(self.events))
        last = next((each for each in launches if each in (GroupStarted.name, GroupExited.name)), None)
        return last != GroupStarted.name and self.state().state in ("serving", "relaying")


class Sites(Mapping[str, Site]):
    """The sites of a test, by their names."""

    def __init__(self) -> None:
        self._sites: dict[str, Site] = {}
        self._starting: asyncio.Task[None] | None = None

    def __getitem__(self, name: str) -> Site:
        if name not in self._sites:
            raise KeyError(f"there is no site {name!r}: choose one of {', '.join(self)}")
        return self._sites[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._sites)

    def __len__(self) -> int:
        return len(self._sites)

    async def finished(self) -> dict[str, Result]:
        """Wait until all nodes have ended.

        Nodes that have finished would serve a site that stays down for ten minutes (`linger_s`). They are stopped after five
        seconds instead, and so have the status 143.

        Returns:
            How each site has ended, by its name.

        Raises:
            GroupError: A site has failed. The others are not waited for.
        """
        busy_s = time.monotonic()
        while running := [site for site in self.values() if site.node.is_running]:
            self._check()
            if not (
                any(site.status for site in self.values()) and all(site._only_serves() for site in running)
            ):
                busy_s = time.monotonic()
            elif time.monotonic() - busy_s > LINGER_S:
                await asyncio.gather(*(site.node.end() for site in running))
            await asyncio.sleep(_LOOK_INTERVAL_S)
        self._check()
        return {name: site.result() for name, site in self.items()}

    def _check(self) -> None:
        if self._starting is not None and self._starting.done():
            self._starting.result()
        for site in self.values():
            site._require_no_failure()

    @contextlib.asynccontextmanager
    async def _running(self, start_file: Path) -> AsyncIterator[None]:
        try:
            start_file.unlink(missing_ok=True)
            for site in self.values():
                await site._launch()
            self._starting = asyncio.create_task(self._start_together(start_file), name="start of the sites")
            for site in self.values():
                await site._listening()
            yield
            self._check()
        except BaseException as error:
            error.add_note(self._whereabouts())
            raise
        finally:
            if self._starting is not None:
                self._starting.cancel()
            await end_all([site.node for site in self.values()])
            if self._starting is not None:
                await asyncio.wait([self._starting])

    async def _start_together(self, start_file: Path) -> None:
        line, news = StartLine(start_file, self), {name: site.news() for name, site in self.items()}
        while not line.open_if_ready():
            await asyncio.sleep(POLL_S)
            for name, site in self.items():
                for record in news[name]():
                    line.note(name, record)
                if not site.node.is_running:
                    line.give_up(name)

    def _whereabouts(self) -> str:
        lines = []
        for name, site in self.items():
            state = site.state()
            doing: str = state.state if site.node.is_running else "down"
            if state.wait and site.node.is_running:
                doing += f", {wait_in_words(state.wait.teachers, state.wait.phase)}"
            lines.append(f"{name} was at step {state.step} ({doing}), in {site.run_folder}")
        return "\n".join(lines)


@contextlib.asynccontextmanager
async def sites(
    script: str | os.PathLike[str] | None,
    sites: int | Iterable[str] | Mapping[str, Mapping[str, Any]] | None = None,
    *,
    folder: str | os.PathLike[str],
    topology: str | os.PathLike[str] | networkx.Graph[Any] | None = None,
    flags: Flags = (),
    environment: Mapping[str, object] | None = None,
    **settings: Any,
) -> AsyncIterator[Sites]:
    """Run real nodes on loopback within an `async with` block. However the block is left, all their processes end.

    The sites begin to train together. Unless `group.max_restarts` is set, a script that crashes is not restarted.

    Args:
        script: The training script of all sites; None for a built-in task, or for a module in `flags`.
        sites: The number of sites, which are called berlin, lagos, lima, oslo, perth, quito, seoul and tokyo; or their
            names; or for each name, a dictionary with that site's own `flags`, `environment` and keys. By default, as many
            as `topology` has, or else two. Sites that are not named take their names from a graph's nodes.
        folder: Where all files go, such as pytest's `tmp_path`. With the same folder, a later block resumes.
        topology: Who teaches whom: a name such as `ring`, a graph file, or a networkx graph. Node k of a numbered graph is
            site number k.
        flags: Flags of `p2pcodistill node`, as a list or one text. What follows `--` goes to the script.
        environment: Further variables for the nodes and their ranks.
        **settings: Any keys of a site's file, with tables as dictionaries. Paths start from the current folder.

    Yields:
        The sites, once all nodes listen.

    Raises:
        ConfigError: An argument is not valid.
        UserError: A name, the graph or a key file is not valid, or another test uses the folder.
        GroupError: A node refuses to start, or has failed when the block ends.

    Examples:
        ```python
        async with p2pcodistill.testing.sites("train.py", 3, topology="ring", folder=tmp_path) as sites:
            results = await sites.finished()
        ```
    """
    root = path_of(folder, "folder").absolute() / "sites"
    common = {"flags": flags, "environment": environment, **settings}
    start_file, federation = root / "started", Sites()
    with contextlib.ExitStack() as stack:
        make_folder(root)
        stack.enter_context(lock_folder(root, "test"))
        options, keys = placed_sites(sites, topology, root / "graph.json")
        common = keys | common
        ports, plans = stack.enter_context(Ports()).take(len(options)), dict[str, Plan]()
        for (name, own), port in zip(options.items(), ports, strict=True):
            make_folder(home := root / "nodes" / name)
            try:
                plans[name] = plan_site(
                    name,
                    script,
                    (common, own),
                    port=port,
                    key_file=home / f"{name}.key",
                    run_folder=root / "runs" / name,
                )
            except UserError as error:
                raise type(error)(f"{name}: {error}") from None
        for key in ("run_folder", "key_file"):
            if len({getattr(plan, key) for plan in plans.values()}) < len(plans):
                raise ConfigError(
                    f"two sites have the same {key.replace('_', ' ')}: give each its own, or none"
                )
        print_graph_notes(plans.values())
        for name, plan in plans.items():
            home = root / "nodes" / name
            federation._sites[name] = Site(
                name,
                home / "node.log",
                plan.run_folder,
                stack.enter_context(_working_folder(plan, home, root)),
                plan.command(plans.values()),
                command_environment()
                | plan.environment
                | {"PYTHONUNBUFFERED": "1", START_FILE_VARIABLE: str(start_file)},
                federation._check,
            )
        async with federation._running(start_file):
            yield federation


def _working_folder(plan: Plan, home: Path, root: Path) -> contextlib.AbstractContextManager[Path]:
    """A script starts in a mirror of the current folder, or sites and tests would share a file such as `checkpoint.pt`."""
    group = plan.table["group"]
    if "script" not in group and "module" not in group:
        return contextlib.nullcontext(Path.cwd())
    named = [Path(os.path.abspath(str(group["script"])))] if "script" in group else []  # noqa: PTH100 - not through links
    listed = group.get("shared_folders")
    shared = [Path(str(each)).resolve() for each in listed] if isinstance(listed, list) else []
    for each in shared:
        each.mkdir(parents=True, exist_ok=True)
    return own_folder(home, Path.cwd(), root, named, shared=shared)
