"""The members of a study, as the node of one run sees them, or the node between two runs."""

from __future__ import annotations

import contextlib
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.consortium.members import MAX_RELAYS, MemberList, short_digest, with_members
from p2pcodistill.consortium.membership import MembershipState, require_place, topology_of
from p2pcodistill.consortium.study.decisions import AgreedTerms
from p2pcodistill.consortium.study.documents import QueueEntry
from p2pcodistill.core.config.site import run_folder_of
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import RollbackConfig


def why_unplaced(config: NodeConfig) -> str | None:
    """What to do if the site's script would never see a parameter of its study, so that different runs would be alike."""
    if config.study is None or config.only_relays:
        return None
    if not (names := config.study.unplaced(config.group.script_arguments)):
        return None
    words = ", ".join(f'"--{name}", "{{{name}}}"' for name in names)
    return (
        f"the script would never get {' or '.join(names)}: place each in the site's file, under [group], as in "
        f"script_arguments = [{words}]"
    )


def require_placed(config: NodeConfig) -> None:
    """Raise ConfigError with `why_unplaced`."""
    if why := why_unplaced(config):
        raise ConfigError(why)


class StudyMembership(MembershipState):
    """Lists are signed for the whole study, whose `config` this takes. Without an `entry`, the site is between two runs."""

    def __init__(self, config: NodeConfig, base_folder: Path, entry: QueueEntry | None = None) -> None:
        super().__init__(config, base_folder)
        self._entry = entry

    @property
    def terms(self) -> AgreedTerms:
        """What the site's decisions go by."""
        config, listed = self._config, self.listed
        assert config.study is not None, "other sites have a single run"
        is_ready = self.awaited is None and listed.settings == self._consortium.agreed
        return AgreedTerms(
            site=config.name,
            study=config.study,
            digest=short_digest([listed.settings, listed.digest]) if is_ready else None,
            members=[member.name for member in listed.members if not member.only_relays],
            trainers=listed.training_names,
            keeps_pace=bool(config.codistillation.wait_s) and config.name in listed.training_names,
        )

    def needed_of(self, listed: MemberList) -> set[tuple[object, bool]]:
        """What the run's node is built on: this site, those who train, the relays, and which of them can be dialled."""
        names = self._entry.members if self._entry else ()
        return {
            (one.entry, one.address is None)
            for one in listed.members
            if one.name == self._config.name or one.only_relays or (one.trains and one.name in names)
        }

    def save_list(self) -> None:
        """Also in the study's folder: the next node has another store, and the run's file may be read-only."""
        super().save_list()
        with contextlib.suppress(OSError):
            StatementStore(RunPaths(run_folder_of(self._config, self._base_folder)).store).keep(
                self.statement
            )

    def among_members(self, config: NodeConfig) -> NodeConfig:
        """Each run begins anew, so it knows no former members and no rollback. To it, members that are left out are like
        relays: they can connect, hear how the study goes and pass on connections, but get no weights."""
        require_place(config, self.identity, self.listed, self.statement.serial)
        listed = self.listed.model_copy(update={"revoked": (), "retired": (), "start": None})
        if config.global_model is not None:
            anew = config.global_model.model_copy(update=dict(RollbackConfig()))
            config = config.model_copy(update={"global_model": anew})
        if self._entry is None:
            return with_members(config, listed, is_waiting=True)
        taking_part = self._entry.members
        members = tuple(
            one
            if one.name in taking_part
            else one.model_copy(update={"only_relays": True, "only_tests": False})
            for one in listed.members
        )
        config = config.model_copy(update={"topology": topology_of(self.run_file.settings)})
        config = with_members(config, listed.model_copy(update={"members": members}), is_waiting=False)
        # Whoever is left out may well be switched off, so a site that only dials out does not rely on it.
        needs_relays = config.public_address is None and not any(one.only_relays for one in listed.members)
        reachable = [peer.name for peer in config.peers if peer.address and peer.name in taking_part]
        relays = tuple(reachable[: MAX_RELAYS * needs_relays])
        return config.model_copy(update={"relays": relays})
