"""Scripts to read, run and copy. This file lets benchmarks import them, although opacus installs `examples`, too."""
