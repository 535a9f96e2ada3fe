"""A study: many runs of the sites' own scripts, which the lead queues and the sites follow.

The lead signs a queue, and each site where it stands (`documents`). From these, every site works out by itself what to do
(`decisions`). `follower` keeps them, `service` lets them travel, and `commands.follow` is the loop around the node.
"""
