"""All events of this version: those of the core, and those that each feature brings."""

from p2pcodistill.assembly import script_events, simulation_events
from p2pcodistill.core.telemetry import node_events, training_events
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.federated.cross_site import events as cross_site_events
from p2pcodistill.federated.global_model import events as global_model_events
from p2pcodistill.federated.own_model import events as baseline_events
from p2pcodistill.federated.privacy import events as privacy_events
from p2pcodistill.federated.results import events as result_events
from p2pcodistill.federated.sums import events as sum_events

EVENTS = EventTypes(
    of_training=[
        training_events,
        global_model_events,
        privacy_events,
        baseline_events,
        cross_site_events,
        result_events,
    ],
    others=[node_events, sum_events, simulation_events, script_events],
)
from_record = EVENTS.from_record
is_training_record = EVENTS.is_training_record
EVENT_TYPES = EVENTS.by_name
