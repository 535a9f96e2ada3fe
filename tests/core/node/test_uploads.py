"""Uploads: chunks are served in turn, as caps and space allow; lost frames are reported; impatience and floods are
harmless."""

import errno
import os

import pytest
from core.node.worlds import BERLIN, Recorder

from p2pcodistill.core.checkpoint.manifest import (
    MIN_CHUNK_BYTES,
    Manifest,
    Version,
    digest_chunks,
    sign_manifest,
)
from p2pcodistill.core.gossip.codec import decode_message
from p2pcodistill.core.gossip.messages import Gone
from p2pcodistill.core.node.uploads import MAX_BURST_BYTES, MAX_REQUESTS, Uploads
from p2pcodistill.core.transport.bandwidth import Lane
from p2pcodistill.core.transport.refusals import RefusalLog
from p2pcodistill.core.transport.shaper import UploadCaps

CHUNK = MIN_CHUNK_BYTES
NUM_CHUNKS = 100


class Site(Recorder):
    """berlin, which serves one frame."""

    def __init__(self, folder, caps=None):
        super().__init__(folder)
        data = b"".join(bytes([index]) * CHUNK for index in range(NUM_CHUNKS))
        (folder / "frame").write_bytes(data)
        manifest = Manifest(
            run="run",
            origin="berlin",
            version=Version(1, 1),
            base=None,
            codec="x",
            schema_hash=b"s" * 32,
            num_fp16_bytes=1,
            num_bytes=len(data),
            chunk_bytes=CHUNK,
            chunk_digests=digest_chunks(data, CHUNK),
        )
        signed = sign_manifest(manifest, BERLIN.identity)
        self.frame_id = self.store.adopt(signed, folder / "frame").signed.frame_id
        self.lost, self.refusals = [], []
        self.uploads = Uploads(self.world, caps or UploadCaps(), RefusalLog(self.refusals.append, 0.0))

    def want(self, peer, *indices):
        for index in indices:
            self.uploads.serve(peer, self.frame_id, index)

    def serve(self, duration_s=1.0):
        """Serve as a node does, for this long."""
        end_s = self.now_s + duration_s
        while self.now_s < end_s:
            lost, wait_s = self.uploads.serve_due()
            self.lost += lost
            self.now_s = end_s if wait_s is None else min(self.now_s + wait_s, end_s)

    def arrive(self, peer):
        """Let all that is under way to `peer` arrive, and return the messages."""
        return [decode_message(payload) for payload in self.sent.pop(peer, ())]

    def chunks(self, peer):
        """Serve for a second, and return the indices of the chunks that then arrive."""
        self.serve()
        return [chunk.index for chunk in self.arrive(peer)]


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_chunks_are_served_in_order(site):
    assert not site.uploads.asked.is_set()
    site.want("oslo", 2, 5, 0)
    assert site.uploads.asked.is_set()
    assert site.chunks("oslo") == [2, 5, 0]
    assert site.uploads.num_waiting_bytes("oslo") == 0 and not site.uploads.asked.is_set()


def test_others_get_a_turn_after_each_burst(site):
    site.want("oslo", *range(NUM_CHUNKS))
    assert site.uploads.serve_due() == ([], 0.0)
    assert len(site.sent["oslo"]) == MAX_BURST_BYTES // CHUNK
    assert site.uploads.serve_due() == ([], None)
    assert len(site.sent["oslo"]) == NUM_CHUNKS


def test_what_has_arrived_is_known(site):
    site.want("lima", 0)
    site.want("oslo", 2, 5, 2)
    assert site.chunks("oslo") == [2, 5] and site.num_bytes_under_way("lima")
    assert sorted(site.uploads.delivered("berlin")) == [("oslo", site.frame_id, index) for index in (2, 5)]
    assert site.uploads.delivered("lima") == []
    site.uploads.forget("oslo")
    assert site.uploads.delivered("berlin") == []


def test_a_frame_that_is_no_longer_there_is_gone_and_told_once_a_request(site):
    site.store.drop("berlin")
    site.want("oslo", 0)
    site.serve()
    assert site.arrive("oslo") == [Gone(site.frame_id)]
    assert site.lost == [site.frame_id]


def test_a_chunk_that_is_asked_for_again_is_verified(site):
    path = site.store.frames("berlin")[0].path
    changed_ns = path.stat().st_mtime_ns
    with path.open("r+b") as file:
        file.write(b"?")
    os.utime(path, ns=(changed_ns, changed_ns))  # as a failing disk would
    site.want("oslo", 0)
    site.serve()
    [damaged] = site.arrive("oslo")
    assert damaged.index == 0 and bytes(damaged.data[:1]) == b"?"
    site.want("oslo", 0)
    site.serve()
    assert site.arrive("oslo") == [Gone(site.frame_id)]
    assert site.lost == [site.frame_id] and site.store.frames("berlin") == ()


def test_a_peer_that_does_not_read_holds_up_nobody_and_fills_no_memory(site):
    site.max_payloads = 10
    site.want("oslo", *range(30))
    site.want("lima", *range(30))
    assert [index for _ in range(3) for index in site.chunks("lima")] == list(range(30))
    assert site.uploads.num_waiting_bytes("oslo") == 20 * CHUNK, "the rest is still on disk"
    assert [index for _ in range(3) for index in site.chunks("oslo")] == list(range(30)), "it reads again"


def test_what_cannot_be_read_for_want_of_open_files_is_served_later(site, monkeypatch):
    read_chunk, num_faults = site.store.read_chunk, 0

    def fail_at_first(*arguments, **options):
        nonlocal num_faults
        if num_faults < 3:
            num_faults += 1
            raise OSError(errno.EMFILE, "Too many open files")
        return read_chunk(*arguments, **options)

    monkeypatch.setattr(site.store, "read_chunk", fail_at_first)
    site.want("oslo", 2, 5)
    assert site.chunks("oslo") == [2, 5]
    assert num_faults == 3


def test_a_chunk_that_waits_or_is_under_way_is_not_sent_twice(site):
    site.want("oslo", *range(4), *range(4))
    site.serve()
    site.sent["oslo"].popleft()
    site.want("oslo", 3, 2)  # under way
    site.want("oslo", 0, 4)  # the first was delivered, so it must have been damaged; the second is new
    assert site.chunks("oslo") == [1, 2, 3, 0, 4]


def test_a_new_session_owes_nothing_to_the_last_one(site):
    site.max_payloads = 10
    site.want("oslo", *range(NUM_CHUNKS))
    site.serve()
    site.uploads.forget("oslo")
    assert site.uploads.num_waiting_bytes("oslo") == 0
    site.max_payloads = 20
    site.want("oslo", 7)
    assert site.chunks("oslo") == [*range(10), 7]


def test_a_flood_of_wants_is_refused(site):
    for index in range(MAX_REQUESTS + 3):
        site.uploads.serve("oslo", "f" * 64, index)
    assert [(r.peer, r.reason) for r in site.refusals] == [("oslo", "oversized")] * 3


def test_chunks_wait_for_a_cap(tmp_path):
    site = Site(tmp_path, UploadCaps(float(CHUNK)))
    site.want("oslo", 0, 1, 1, 2)
    site.serve(0.9)
    assert len(site.sent["oslo"]) == 1
    site.serve(0.2)
    assert len(site.sent["oslo"]) == 2 and site.uploads.num_waiting_bytes("oslo") == CHUNK


def test_a_cap_counts_control_and_shares_fairly(tmp_path):
    site = Site(tmp_path, UploadCaps(40.0 * CHUNK))
    site.want("oslo", *range(NUM_CHUNKS))
    site.want("lima", *range(NUM_CHUNKS))
    site.send("oslo", Lane.CONTROL, [bytes(10 * CHUNK)])
    site.serve(0.24)
    assert site.num_bytes_sent.total() == 10 * CHUNK, "control has used up a quarter of a second"
    site.serve(0.76)
    assert site.num_bytes_sent == pytest.approx({"oslo": 20 * CHUNK, "lima": 20 * CHUNK}, abs=1.1 * CHUNK)
