"""A member completes a sum, but nobody gets its part or its total: as if it had died in that moment."""

from p2pcodistill.federated.sums.own_parts import OwnParts
from p2pcodistill.federated.sums.party import Party


def withhold(monkeypatch, member, ending):
    """That happens to `member` in the first sum whose name has this `ending`."""
    piece, publish, finish, withheld = Party.piece, OwnParts._publish, Party._finish, {}

    def is_meant(name, sum_id):
        return name == member and sum_id.name.endswith(ending) and sum_id.number == 0

    def publish_in_vain(own, sum_id, tally, *more):
        if (has_published := publish(own, sum_id, tally, *more)) and is_meant(own.name, sum_id):
            withheld.setdefault("part", tally.parts[member].body.id)
        return has_published

    def finish_in_vain(party, sum_id, tally, total, *more):
        if is_meant(party._name, sum_id):
            withheld.setdefault("total", total.body.id)
        finish(party, sum_id, tally, total, *more)

    def serve(party, body_id, index):
        return b"" if party._name == member and body_id in withheld.values() else piece(party, body_id, index)

    monkeypatch.setattr(OwnParts, "_publish", publish_in_vain)
    monkeypatch.setattr(Party, "_finish", finish_in_vain)
    monkeypatch.setattr(Party, "piece", serve)
