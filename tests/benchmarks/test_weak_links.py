"""What the benchmark of weak links reads from a node's log."""

from benchmarks.learning.weak_links import exchanges_in


def test_only_waits_and_checkpoints_between_the_first_and_the_last_exchange_count() -> None:
    log = [
        (0, "frame-published", {"step": 1, "kind": "keyframe", "num_bytes": 900}),
        (1, "teachers-awaited", {"phase": "start"}),
        (20, "teacher-swapped", {"step": 1, "teacher": "a", "teacher_step": 1}),
        (20, "teachers-awaited", {"phase": "pace"}),
        (22, "wait-ended", {}),
        (50, "teachers-awaited", {"phase": "link"}),
        (53, "wait-ended", {}),
        (120, "frame-published", {"step": 30, "kind": "delta", "num_bytes": 100}),
        (121, "teachers-awaited", {"phase": "end"}),
        (150, "teacher-swapped", {"step": 30, "teacher": "a", "teacher_step": 30}),
        (150, "wait-ended", {}),
        (160, "frame-published", {"step": 30, "kind": "delta", "num_bytes": 100}),
    ]
    found = exchanges_in([{"time_unix_s": at, "event": name, **rest} for at, name, rest in log], 1)
    assert (found["waiting"], found["exchanges"], found["frame_bytes"]) == (0.05, 1, 100)
