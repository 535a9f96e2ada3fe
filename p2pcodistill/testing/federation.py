"""The sites of one test, from their keys and ports to the end of their last process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.assembly.mirror.folders import own_folder
from p2pcodistill.assembly.mirror.temporary import own_temporary_folder
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.config.site import LAUNCHER_VARIABLE, START_FILE_VARIABLE
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.runfolder import RunPaths, lock_folder
from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.core.telemetry.node_events import GroupExited, GroupStarted, NodeStarted
from p2pcodistill.core.telemetry.state.throughput import current_wait
from p2pcodistill.core.telemetry.state.waits import wait_in_words
from p2pcodistill.errors import ConfigError, GroupError, UserError
from p2pcodistill.notebook.command import command_environment
from p2pcodistill.notebook.settings import path_of
from p2pcodistill.simulation.forking import stand_in
from p2pcodistill.simulation.forking.template import Template
from p2pcodistill.simulation.loopback import Ports
from p2pcodistill.simulation.processes.site_process import LINGER_S, NODE_COMMAND, tied
from p2pcodistill.simulation.processes.start_line import StartLine
from p2pcodistill.testing import alarms
from p2pcodistill.testing.commands import Flags, Plan, plan_site, words_of
from p2pcodistill.testing.graphs import placed_sites, print_graph_notes
from p2pcodistill.testing.node_process import POLL_S
from p2pcodistill.testing.templates import template_for
from p2pcodistill.testing.watched import Result, WatchedSite, end_all

if TYPE_CHECKING:
    import networkx

_LOOK_INTERVAL_S = 0.1


class Site(WatchedSite):
    """One site of a test: its node and its training ranks.

    Attributes:
        name: The site's name.
        run_folder: The folder with its checkpoints, logs and final model.
        working_folder: The working directory of its script.
    """

    def __init__(
        self,
        name: str,
        log: Path,
        run_folder: Path,
        working_folder: Path,
        words: Sequence[str],
        environment: Mapping[str, str],
        template: Template | None,
        check_all: Callable[[], None],
    ) -> None:
        super().__init__(name, log, run_folder)
        self.working_folder = self.node.working_folder = working_folder
        self.node.template = template
        if template is not None:
            environment = {**environment, LAUNCHER_VARIABLE: shlex.join([stand_in.MODULE, template.folder])}
        self._words, self._environment, self._check_all = words, environment, check_all
        self._is_end_known = False

    async def reaches(self, *, step: int) -> None:
        """Wait until the site has reported this step or a later one since its last start.

        A site reports its step at each exchange, at each `log` and about once a second. Training does not pause there.

        Args:
            step: The number of optimizer steps.

        Raises:
            GroupError: This site exited before that step, or any site failed.
        """
        state, read = SiteState(), self.news()

        def has_happened() -> bool:
            return any(state.update(record) and state.step >= step for record in read())

        await self.wait_for(has_happened, f"step {step}")

    async def kill(self) -> None:
        """Simulate a crash: kill the node with SIGKILL, and wait until its ranks have exited, too.

        Raises:
            GroupError: The site is not running.
        """
        self._require_running("kill")
        await self.node.kill()

    async def stop(self) -> Result:
        """Simulate a preemption: send the node SIGTERM, and wait until its ranks have saved and it has exited.

        Returns:
            The site's result.

        Raises:
            GroupError: The site is not running.
        """
        self._require_running("stop")
        await self.node.end()
        return self.result()

    async def start(self, flags: Flags = ()) -> None:
        """Restart the node with the same key, port and run folder, and wait until it listens.

        Args:
            flags: Additional flags for this start only, such as `"-- --resume"`.

        Raises:
            GroupError: The node is still running or refuses to start, or a site has failed.
        """
        self._check_all()
        if self.node.is_running:
            raise GroupError(f"the site {self.name} is running: await its kill() or stop() before start()")
        await self._launch(flags)
        await self._listening()

    async def ended(self) -> Result:
        """Wait until the node has exited, with any status. Use it to test a failure, which then raises no error.

        Returns:
            The site's result.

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
        while (status := self.status) != 0 and not any(each["event"] == NodeStarted.name for each in read()):
            if status is not None:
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

    def _progress(self, *, with_stacks: bool) -> Iterator[str]:
        state = self.state()
        doing: str = state.state if self.node.is_running else "down"
        if (wait := current_wait(state)) and self.node.is_running:
            doing += f", {wait_in_words(wait.members, wait.reason)}"
        yield f"{self.name} was at step {state.step} ({doing}), in {self.run_folder}"
        for rank, frames in self.node.stacks().items() if with_stacks else ():
            yield f"  Stack of rank {rank} (most recent call last):"
            yield from (f"  {self._unmirrored(frame)}" for frame in frames)

    def _only_serves(self) -> bool:
        launches = (each["event"] for each in reversed(self.events))
        last = next((each for each in launches if each in (GroupStarted.name, GroupExited.name)), None)
        return last != GroupStarted.name and self.state().state in ("serving", "relaying")


class Sites(Mapping[str, Site]):
    """The sites of a test, as a mapping from their names."""

    def __init__(self) -> None:
        self._sites: dict[str, Site] = {}
        self._noted: BaseException | None = None

    def __getitem__(self, name: str) -> Site:
        if name not in self._sites:
            raise KeyError(f"there is no site {name!r}: choose one of {', '.join(self)}")
        return self._sites[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._sites)

    def __len__(self) -> int:
        return len(self._sites)

    async def finished(self) -> dict[str, Result]:
        """Wait until all nodes have exited.

        If a site stays down, the others would keep serving their checkpoints for ten minutes (`linger_s`). They are stopped
        five seconds after their training instead, and then have the status 143.

        Returns:
            Each site's result, by its name.

        Raises:
            GroupError: A site has failed. This is raised at once, without waiting for the others.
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
        alarms.wrap_handler()
        for site in self.values():
            site._require_no_failure()

    @contextlib.asynccontextmanager
    async def _running(self, start_file: Path) -> AsyncIterator[None]:
        is_over, owner = threading.Event(), asyncio.current_task()
        assert owner is not None
        start_file.unlink(missing_ok=True)
        tails = {name: EventTail(RunPaths(site.run_folder).events) for name, site in self.items()}
        for tail in tails.values():
            list(tail.read())  # of earlier blocks
        # On a thread, since the loop of a fixture need not run during its tests.
        starting = threading.Thread(
            target=self._start_together, args=(start_file, tails, is_over), daemon=True
        )
        with alarms.listening(lambda error: self._time_out(error, owner)):
            try:
                for site in self.values():
                    await site._launch()
                starting.start()
                for site in self.values():
                    await site._listening()
                yield
                self._check()
            except BaseException as error:
                is_timeout = isinstance(error, TimeoutError | asyncio.CancelledError | KeyboardInterrupt)
                self._note_progress(error, with_stacks=is_timeout)
                raise
            finally:
                is_over.set()
                await end_all([site.node for site in self.values()])
                if starting.is_alive():
                    starting.join()

    def _start_together(
        self, start_file: Path, tails: Mapping[str, EventTail], is_over: threading.Event
    ) -> None:
        line = StartLine(start_file, self)
        while not line.open_if_ready() and not is_over.wait(POLL_S):
            for name, site in self.items():
                for record in tails[name].read():
                    line.note(name, record)
                if not site.node.is_running:
                    line.give_up(name)

    def _time_out(self, error: BaseException, owner: asyncio.Task[Any]) -> None:
        """A signal handler is about to raise `error`. The task `owner` has entered the block."""
        self._note_progress(error, with_stacks=True)
        if owner.done() or asyncio.current_task(owner.get_loop()) is not None:
            return  # the teardown of a fixture ends the sites, or the error passes through their block
        # The owner's loop may not run again for a long time.
        ending = threading.Thread(target=asyncio.run, args=(end_all([site.node for site in self.values()]),))
        ending.start()
        ending.join()
        owner.cancel()

    def _note_progress(self, error: BaseException, *, with_stacks: bool) -> None:
        if error is not self._noted:
            self._noted = error
            lines = (line for site in self.values() for line in site._progress(with_stacks=with_stacks))
            error.add_note("\n".join(lines))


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
    """Run a federation of real nodes on loopback for the duration of an `async with` block, in a test or a fixture.

    ```python
    async with p2pcodistill.testing.sites("train.py", 3, topology="ring", folder=tmp_path) as sites:
        results = await sites.finished()
    ```

    Training starts once all sites have called `join`. A script that crashes is not restarted, unless `group.max_restarts`
    is set. All nodes and ranks are ended when the block exits. On Linux, the ranks are forked from a process that has
    imported the script's libraries, and later tests with the same imports and environment reuse that process.

    Args:
        script: The training script of all sites. Pass None for a built-in task, or if `flags` names a module.
        sites: The number of sites, a list of their names, or a dictionary from each name to that site's own `flags`,
            `environment` and settings. The default is the number of nodes in `topology`, or else two. Unnamed sites are
            named after the graph's nodes, or else berlin, lagos, lima, oslo, perth, quito, seoul and tokyo.
        folder: The folder for all keys, logs and run folders, such as pytest's `tmp_path`. A later block with the same
            folder resumes the run.
        topology: The communication graph: a name such as `ring`, a graph file, or a networkx graph. Node k of a numbered
            graph is site number k.
        flags: Flags of `p2pcodistill node`, as a list or a string. Arguments after `--` are passed to the script.
        environment: Additional environment variables for the nodes and their ranks.
        **settings: Any keys of a site's configuration file, with tables as dictionaries. Paths are relative to the current
            directory.

    Yields:
        The sites, once all nodes listen.

    Raises:
        ConfigError: An argument is invalid.
        UserError: A name, the graph or a key file is invalid, or another test is using the folder.
        GroupError: A node refuses to start, or has failed by the end of the block.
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
            variables = command_environment() | plan.environment | {"PYTHONUNBUFFERED": "1"}
            federation._sites[name] = Site(
                name,
                home / "node.log",
                plan.run_folder,
                stack.enter_context(_working_folder(plan, home, root)),
                plan.command(plans.values()),
                variables
                | ({} if "TMPDIR" in plan.environment else stack.enter_context(own_temporary_folder()))
                | plan.environment
                | {START_FILE_VARIABLE: str(start_file)},
                stack.enter_context(template_for(plan, variables)),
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
