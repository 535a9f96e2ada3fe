"""All that the laboratory adds to the product."""

from p2pcodistill.assembly.features import Feature

FEATURE = Feature()
