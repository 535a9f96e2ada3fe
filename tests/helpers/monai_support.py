"""Whether MONAI can be imported. Its release 1.6.2 needs `torch.jit.interface`, which torch 2.16 no longer has."""

from importlib.metadata import version

import pytest
from packaging.version import Version

MONAI_LOADS = Version(version("torch")).release < (2, 16) or version("monai") != "1.6.2"
needs_monai = pytest.mark.skipif(not MONAI_LOADS, reason="this MONAI cannot be imported with this torch")
