"""`node --follow`: a loop around the node. Between two runs, a node without workers keeps the site in touch."""

from __future__ import annotations

import contextlib
import os
import secrets
import shlex
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.features import Services
from p2pcodistill.assembly.node import FEATURES
from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.cards.card import TOPIC_NAME, Card, allowed_card, full_card
from p2pcodistill.cli.baseline import ScriptBaseline
from p2pcodistill.cli.mirror import run_guarded
from p2pcodistill.cli.node_result import show_result
from p2pcodistill.cli.output import drop_output, tell
from p2pcodistill.consortium.commands.study_run import (
    config_of_run,
    doubts_in,
    in_mirror,
    mirrored_config,
    require_separate,
)
from p2pcodistill.consortium.last_day_service import LastDayService
from p2pcodistill.consortium.service import MemberListService
from p2pcodistill.consortium.study.decisions import OVER, StudyAction, outcome_in_words, pause_in_words
from p2pcodistill.consortium.study.documents import QueueEntry, Stage, run_name
from p2pcodistill.consortium.study.folder import StudyFolder, cards_in
from p2pcodistill.consortium.study.membership import StudyMembership
from p2pcodistill.consortium.study.service import RunListService, StudyService
from p2pcodistill.core.gossip.statements import sign_statement
from p2pcodistill.core.node.plan import upload_caps_of
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.node.workers.program import require_program
from p2pcodistill.core.node.workers.supervise import StopSwitch
from p2pcodistill.core.runfolder import CONFIG_FILE, RunPaths, lock_folder
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.core.telemetry.node_events import Refused
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.state.ending import ending_of
from p2pcodistill.core.telemetry.state.refusals import ABSENCES
from p2pcodistill.errors import (
    AddressError,
    ConfigError,
    CrashLoopError,
    SeparationError,
    UserError,
    escaped,
    may_pass,
)
from p2pcodistill.report.terminal.plain import time_stamp
from p2pcodistill.report.terminal.tee import echoing
from p2pcodistill.report.terminal.view import make_view

_PATIENCE_S = 10.0
"""Sites wait for each other for a moment before each run. That is only told if it lasts this long."""


class Following:
    """A site that follows its study. `load` reads its `file`, before each run. Raises UserError."""

    def __init__(self, load: Callable[[], NodeConfig], file: Path, *, tees: bool = False) -> None:
        self._tees = tees
        self._load, self._file, self._started_in = load, file.absolute(), Path.cwd()
        self._base_folder = base_folder = self._file.parent
        self._config = config = load()
        if not (self._started_in.name or config.only_relays):
            raise ConfigError(
                "each run gets a mirror of the current folder, which is /: start in the script's (WorkingDirectory=)"
            )
        self._folder = StudyFolder(config, self._file)
        require_program(config.group, RunPaths(self._folder.idle).group_spec, base_folder)
        membership = StudyMembership(config, self._base_folder)
        self._identity = membership.identity
        self._follower = self._folder.follower(self._identity, membership.newest.listed)
        self._stop = StopSwitch()
        self._outcomes, self._waiting = self._outcomes_now(), ""
        self._refusals: set[tuple[object, object]] = set()
        self._doubts: set[tuple[int, str]] = set()

    async def run(self) -> int:
        """Follow until a signal comes, and return the exit status for that. Raises UserError and OSError."""
        self._folder.path.mkdir(parents=True, exist_ok=True, mode=0o700)
        with lock_folder(self._folder.path, "node"):
            self._folder.restore(self._follower)
            status = f"p2pcodistill status {shlex.quote(os.path.relpath(self._folder.path))}"
            self._say(f"follows the study {self._config.run}. To see all runs: {status}")
            while not self._stop.is_pressed:
                step = await self._wait()
                if step.action != "wait" and step.number is not None and not self._stop.is_pressed:
                    await self._take_part(step.number, has_node=step.action == "run")
            self._follower.leave()
        self._say("has stopped following. The same command goes on from here")
        return 128 + self._stop.signal

    def _reload(self) -> NodeConfig:
        with contextlib.chdir(self._started_in):
            config = self._load()
        if (config.run, config.name, config.run_folder) != (
            self._config.run,
            self._config.name,
            self._config.run_folder,
        ):
            raise ConfigError("the site's file is now that of another study or folder: start the node again")
        return config

    async def _wait(self) -> StudyAction:
        """Run a node without workers, until there is something to do or the members have changed."""
        self._config = self._reload()
        since_s: dict[StudyAction, float] = {}
        self._folder = StudyFolder(self._config, self._file)
        (self._folder.idle / CONFIG_FILE).unlink(missing_ok=True)  # nothing there depends on the settings
        self._refusals.clear()
        self._follower.call(secrets.token_hex(16))
        membership = StudyMembership(self._config, self._base_folder)
        service = StudyService(self._follower, self._folder, membership, self._stop, None)
        service.on_news = lambda: self._tell_news(membership, service.step, since_s)

        def idle(config: NodeConfig) -> NodeConfig:
            return membership.among_members(config.model_copy(update={"run_folder": self._folder.idle}))

        services = (lambda *_: service, LastDayService.of, lambda *_: MemberListService(membership))
        node = Node(
            config := idle(self._config),
            base_folder=self._base_folder,
            features=replace(FEATURES, services=lambda _: services),
            subscriber=self._tell_refusal,
            reload=lambda: idle(self._reload()),
            stop=self._stop,
        )
        if config.is_relay and not config.relay_members:  # a run without this site may need its open port
            node.trust.transport.serve_as_relay(upload_caps_of(config))
        await node.run()
        return service.step

    async def _take_part(self, number: int, *, has_node: bool) -> None:
        """A failure only ends the run, unless it is the machine's: then the next start resumes the run."""
        if (entry := self._follower.held.queue.numbered.get(number)) is None:
            return
        self._config, self._waiting = self._reload(), ""
        stage: Stage | None = None
        try:
            membership = StudyMembership(self._config, self._base_folder, entry)
            if not has_node or await self._train(number, entry, membership):
                stage = await self._conclude(number, entry, membership)
        except UserError as error:
            if may_pass(error) or isinstance(error, AddressError):
                raise
            print(
                f"p2pcodistill: {run_name(self._config.run, number)} has failed here: {error}",
                file=sys.stderr,
            )
            stage = "crashed" if isinstance(error, CrashLoopError) else "error"
            if isinstance(error, SeparationError):
                self._follower.tell_cause(number, error.cause)
        if self._follower.own.marks[number].is_final:
            self._tell_last_card(number, has_failed=False)
        elif stage is not None:
            self._tell_last_card(number, has_failed=stage in ("crashed", "error"))
            self._follower.mark(number, stage)

    async def _train(self, number: int, entry: QueueEntry, membership: StudyMembership) -> bool:
        """Run the node of this run. Returns whether it has nothing left to do."""

        def of_run(config: NodeConfig) -> NodeConfig:
            return membership.among_members(config_of_run(config, self._base_folder, number, entry))

        config, is_new = of_run(self._config), not RunPaths(self._folder.run_folder(number)).events.exists()
        self._say(f"{'begins' if is_new else 'goes on with'} {config.run}: {entry}")
        service = StudyService(self._follower, self._folder, membership, self._stop, number)

        def services(config: NodeConfig) -> Services:
            others = (
                (lambda *_: RunListService(membership, service)) if make == MemberListService.of else make
                for make in FEATURES.services(config)
            )
            return (lambda *_: service, *others)

        log = RunPaths(self._folder.run_folder(number)).group_log.absolute()
        with (
            ScriptBaseline(config, self._base_folder).comparing()
            if config.trains_baseline
            else contextlib.nullcontext(),
            in_mirror(config, self._base_folder) as originals,
            make_view(f"{config.run}: {config.name}", sys.stdout, is_shared=self._tees) as view,
            echoing(log, sys.stdout) if self._tees else contextlib.nullcontext(),
        ):
            node = Node(
                mirrored_config(config, self._base_folder),
                base_folder=self._base_folder,
                features=replace(FEATURES, services=services),
                subscriber=lambda record: view.update(config.run, config.name, record),
                reload=lambda: mirrored_config(of_run(self._reload()), self._base_folder),
                has_trained=self._follower.own.marks[number].stage == "trained",
                stop=self._stop,
            )
            view.follow_node(config.run, config.name, node.state)
            if node.warning is not None:
                print(f"p2pcodistill: {node.warning}", file=sys.stderr)
            outcome = await run_guarded(node, originals, lambda: self._heed_guard(number))
        return outcome.reason == "finished" and self._follower.own.marks[number].stage == "trained"

    async def _conclude(self, number: int, entry: QueueEntry, membership: StudyMembership) -> Stage | None:
        """Train the baseline of a run, and tell what has come of it. Returns None if a signal has stopped that."""
        self._heed_guard(number)
        stage: Stage | None = "finished"
        if ending_of(self._state_of(number)).is_fault:
            stage = "isolated"
        elif self._config.trains_baseline and self._follower.board.state(number) not in OVER:
            config = membership.among_members(config_of_run(self._config, self._base_folder, number, entry))
            if status := await ScriptBaseline(config, self._base_folder).conclude():
                self._stop.press(signal.Signals(status - 128))
                stage = None
        show_result(self._config, self._folder.run_folder(number), self._file)
        return stage

    def _heed_guard(self, number: int) -> None:
        """Tell this site and the others of each new doubt. Raises SeparationError."""
        require_separate(folder := self._folder.run_folder(number))
        for cause, words in doubts_in(folder):
            if (number, cause) not in self._doubts:
                self._doubts.add((number, cause))
                self._follower.tell_cause(number, cause)
                tell(f"p2pcodistill: {words}")

    def _state_of(self, number: int) -> SiteState:
        return read_state(RunPaths(self._folder.run_folder(number)).events)

    def _tell_last_card(self, number: int, *, has_failed: bool) -> None:
        config, folder = self._config, self._folder.run_folder(number)
        full = full_card(self._state_of(number), time.time(), has_failed=has_failed)
        if (card := allowed_card(full, config.cards, is_private=config.privacy is not None)) != Card():
            serial = held.serial + 1 if (held := cards_in(folder).get(config.name)) else 1
            signed = sign_statement(
                self._identity.sign, folder.name, TOPIC_NAME, config.name, serial, card.encode()
            )
            StatementStore(RunPaths(folder).store).keep(signed)
            self._follower.tell_card(number, signed)

    # --- what the user reads between two runs ------------------------------------------------------------------------

    def _outcomes_now(self) -> list[str]:
        board = self._follower.board
        return [
            outcome_in_words(run_name(self._config.run, number), state, board.failures(number))
            for number in board.queue.numbered
            if (state := board.state(number)) in OVER
        ]

    def _tell_news(
        self, membership: StudyMembership, step: StudyAction, since_s: dict[StudyAction, float]
    ) -> None:
        waited_s = time.monotonic() - since_s.setdefault(step, time.monotonic())
        before, self._outcomes = {*self._outcomes}, self._outcomes_now()
        for told in self._outcomes:
            if told not in before:
                _print(time_stamp() + told)
        waiting = membership.awaited or "waits for the lead's next run"
        if pauses := self._follower.board.pauses():
            waiting = f"waits. {pause_in_words(pauses, self._file if self._follower.is_lead else None)}"
        elif step.number is not None:
            awaited = self._follower.board.awaited(step.number, self._config.name)
            if waited_s < _PATIENCE_S or not awaited:
                return
            whom = " and ".join(f"{name} ({why})" for name, why in awaited.items())
            waiting = f"is ready for {run_name(self._config.run, step.number)}, and waits for {whom}"
        if waiting != self._waiting:
            self._waiting = waiting
            self._say(waiting)

    def _tell_refusal(self, record: Record) -> None:
        key = peer, reason = record.get("peer"), record.get("reason")
        if reason in ABSENCES and self._follower.board.is_concluding(str(peer)):
            return
        if record.get("event") == Refused.name and key not in self._refusals:
            self._refusals.add(key)
            _print(f"{time_stamp()}{record['why']}")

    def _say(self, words: str) -> None:
        _print(f"{time_stamp()}{self._config.name} {words}")


def _print(line: str) -> None:
    try:
        print(escaped(line), flush=True)
    except OSError:  # nobody reads the output any more, which must not end the study
        drop_output()
