"""All that `[privacy]` adds to the product."""

from p2pcodistill.assembly.features import Feature
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.federated.privacy import events
from p2pcodistill.federated.privacy.status import PrivacyStatus

FEATURE = Feature(events=EventTypes([events]), state=PrivacyStatus)
