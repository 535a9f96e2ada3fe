"""All events of this version: those that any site may have, and through the list of features all others."""

from p2pcodistill.assembly import script_events, simulation_events
from p2pcodistill.assembly.features import feature, folder_of_event
from p2pcodistill.core.telemetry import node_events, training_events
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.own_model import events as baseline_events
from p2pcodistill.results import events as result_events

EVENTS = EventTypes(
    of_training=[training_events, baseline_events, result_events],
    others=[node_events, simulation_events, script_events],
    find=lambda name: feature(folder).events if (folder := folder_of_event(name)) else None,
)
from_record = EVENTS.from_record
is_training_record = EVENTS.is_training_record
