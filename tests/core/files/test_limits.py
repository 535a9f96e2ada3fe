"""The limit on open files."""

import resource

import pytest

from p2pcodistill.core.files.limits import raise_limit


@pytest.mark.parametrize(("before", "after"), [(256, 10240), (20_000, 20_000)])
def test_a_system_that_refuses_its_own_hard_limit_is_asked_for_less(monkeypatch, before, after):
    limits = [before, resource.RLIM_INFINITY]

    def set_as_macos(_, wanted):
        if wanted[0] == resource.RLIM_INFINITY:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = wanted

    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", set_as_macos)
    assert raise_limit() == after
