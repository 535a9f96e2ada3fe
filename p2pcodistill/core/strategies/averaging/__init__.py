"""Gossip averaging: a site moves its weights towards those of its neighbours (*teachers*). Begin with `strategy.py`."""
