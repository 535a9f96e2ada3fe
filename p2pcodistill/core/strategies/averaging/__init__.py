"""Learning from the teachers' weights, by moving towards them. Begin with `strategy.py`."""
