"""All that the built-in tasks add to the product."""

from p2pcodistill.assembly.features import Feature

FEATURE = Feature()
