"""Chains of frames, for teachers and for a global model alike.

A model is cut into *fragments*, each of which its owning rank encodes and decodes; rank 0 passes the bytes on. A version
travels as a *series*: frames of its fragments, and then a *record*, which names their checksums. A version counts once its
record is there, so an origin that dies between two fragments leaves its last version whole. A small model is a single
fragment, whose *whole* frame is also its record. FORMAT.md specifies the frames and their steps.

owners      which rank works on which fragment
records     what a record holds
encoding    makes the frames of a series; `whole` those of a single fragment
following   decodes both
teachers    what a teacher adds to these
"""
