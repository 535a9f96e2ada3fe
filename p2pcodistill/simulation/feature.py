"""All that the laboratory adds to the product."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pcodistill.assembly.features import Feature

if TYPE_CHECKING:
    from p2pcodistill.report.part import ReportPart


def _report() -> ReportPart:
    from p2pcodistill.simulation.reporting import SimulationReport

    return SimulationReport()


FEATURE = Feature(report=_report)
