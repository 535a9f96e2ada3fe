"""Encodes and decodes chains of compressed checkpoints (*frames*) across a site's ranks, for teachers and for a global
model alike.

A model is split into *fragments*, each of which its owning rank encodes and decodes; rank 0 passes the bytes on. A
version is sent as a *series*: frames of its fragments, and then a *record* with their checksums. A version only counts
once its record has arrived, so a sender that crashes between two fragments leaves its last version intact. A small model
is a single fragment, whose one frame is also its record. FORMAT.md specifies the frames and their steps.

    owners         assigns fragments to ranks
    records        the content of a record
    encoding       encodes a series
    unfragmented   encodes a model that is a single fragment
    decoding       decodes both
    teachers       the parts that are specific to teachers
"""
