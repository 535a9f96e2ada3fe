"""The command `invite`: the lead signs the run's file again after an edit."""

from __future__ import annotations

import argparse
import contextlib

from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.commands.signed_commit import sign_new_commit
from p2pcodistill.consortium.commands.signing import signing
from p2pcodistill.errors import RefusedError


def invite(options: argparse.Namespace) -> None:
    """The command."""
    with signing(options.file, options.key, is_edited=True) as lead:
        agreed = lead.config and lead.config.consortium and lead.config.consortium.agreed
        if not sign_new_commit(lead):
            with contextlib.suppress(RefusedError):  # it has been edited
                lead.run_file.signed.verify(lead.run_file.run)
                tell(f"{lead.run_path} has not changed. Send it to the sites that you invite.")
                return
            lead.sign()
        number = lead.run_file.statement.serial
    if lead.config is None:
        tell(f"Signed list {number} in {lead.run_path}. Send it to all sites: each has to accept it again.")
    elif lead.run_file.listed.settings == agreed:
        tell(
            f"Signed list {number} in {lead.run_path}. The members get it from the node of {lead.config.name}."
        )
    else:
        tell(
            f"Signed {lead.run_path} with new settings. Send it to all sites: each has to accept it again, and restart its "
            "node."
        )
        if lead.run_folder and lead.run_folder.exists():
            tell(
                "A run folder keeps the task and training of its first start. If these have changed, change `run`, too."
            )
