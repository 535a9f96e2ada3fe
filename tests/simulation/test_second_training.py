"""A training that begins at step 0 after its run has finished gets nothing of that run, in virtual time."""

import copy

import pytest
import torch

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import SecondTrainingError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

NUM_STEPS = 12
WAYS = {
    "codistillation": {"codistillation": {"weight": 1.0}},
    "averaging": {"codistillation": {"weight": 0.0, "averaging_share": 0.5}},
    "global model": {"global_model": GlobalModelConfig(own_model_share=0.0, wait_s=20.0)},
}
TEACHERS = ("codistillation", "averaging")


class Script:
    def __init__(self, sites, name, join):
        self._sites, self._name = sites, name
        torch.manual_seed(0)
        self.model = torch.nn.Linear(4, 3)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.codistiller = join(self.model, weight=1, num_steps=sites.num_steps[name])
        self._refusal = None
        if sites.resumes and name in sites.saved:
            self.model.load_state_dict(sites.saved[name][0])
            try:
                self.codistiller.load_state_dict(sites.saved[name][1])
            except SecondTrainingError as error:  # only those of `update` reach `on_failure`
                self._refusal = error

    def update(self):
        sites, codistiller = self._sites, self.codistiller
        if self._refusal:
            raise self._refusal
        if sites.skips:
            codistiller.skip_published_steps()
        if codistiller.num_steps < sites.num_steps[self._name]:
            inputs, targets = torch.eye(4), torch.arange(4) % 3
            logits = self.model(inputs)
            self.optimizer.zero_grad()
            loss = torch.nn.functional.cross_entropy(logits, targets)
            (loss + codistiller.loss(logits, inputs, targets)).backward()
            self.optimizer.step()
            codistiller.step()
            sites.saved[self._name] = copy.deepcopy((self.model.state_dict(), codistiller.state_dict()))
            return True
        codistiller.finish()
        return False


class Sites:
    """Nodes that have finished linger until they are killed."""

    def __init__(self, way, *others, **keys):
        self.num_steps = dict.fromkeys(("berlin", "lagos", *others), NUM_STEPS)
        self.saved, self.errors, self.events = {}, {}, []
        self.resumes = self.skips = False
        table = WAYS[way].get("codistillation", {}) | keys
        self.copies = Copies(
            build_topology("full", [*self.num_steps]),
            lambda name, join: Script(self, name, join),
            codistillation=CodistillationConfig(exchange_interval_steps=3, burn_in_steps=0, **table),
            global_model=WAYS[way].get("global_model"),
            step_time_s=1.0,
            settings=VirtualSettings(traffic_interval_s=None),
            on_event=lambda _time_s, name, event: self.events.append((name, event.name)),
            on_failure=self.errors.__setitem__,
        )
        self.berlin, self.lagos, *self.others = self.copies.network.sites.values()

    def run(self, *started, duration_s=100):
        self.events.clear()
        self.errors.clear()
        for node in started:
            node.kill()
        for node in started:
            node.start()
        self.copies.network.clock.run(self.copies.now_s + duration_s)

    def replace(self, node):
        node.kill()
        node.forget()
        self.saved.pop(node.name, None)

    def steps_of(self, name):
        return self.copies.students[name].codistiller.num_steps

    def refuses(self, name):
        return isinstance(self.errors.get(name), SecondTrainingError)


def finished(way):
    sites = Sites(way)
    sites.run(sites.berlin, sites.lagos)
    assert (sites.errors, sites.steps_of("berlin"), sites.steps_of("lagos")) == ({}, NUM_STEPS, NUM_STEPS)
    return sites


@pytest.mark.each_value_once
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("num_steps", [NUM_STEPS // 2, NUM_STEPS, 2 * NUM_STEPS])
def test_the_own_store_gives_nothing_however_often_it_is_tried(way, num_steps):
    sites = finished(way)
    sites.lagos.kill()
    sites.num_steps["berlin"] = num_steps
    for _ in range(2):
        sites.run(sites.berlin)
        assert sites.refuses("berlin")
        assert "--run run-2" in str(sites.errors["berlin"])
        # In virtual time, a member takes in the global model before its script is first called.
        assert way not in TEACHERS or not {"teacher-swapped", "frame-published"} & {
            e for _, e in sites.events
        }


@pytest.mark.parametrize("way", WAYS)
def test_a_site_with_a_new_folder_is_told_by_a_peer_that_lingers(way):
    sites = finished(way)
    for _ in range(2):
        sites.replace(sites.berlin)
        sites.run(sites.berlin)
        assert sites.refuses("berlin")
        assert "lagos remembers" in str(sites.errors["berlin"])
        assert way not in TEACHERS or ("berlin", "teacher-swapped") not in sites.events


@pytest.mark.each_value_once
@pytest.mark.parametrize("way", TEACHERS)
@pytest.mark.parametrize(("berlins", "lagoss"), [(NUM_STEPS, 1000), (1000, NUM_STEPS)])
def test_it_is_enough_that_one_of_the_two_has_finished(way, berlins, lagoss):
    sites = Sites(way)
    sites.num_steps = {"berlin": berlins, "lagos": lagoss}
    sites.run(sites.berlin, sites.lagos)
    sites.replace(sites.berlin)
    sites.run(sites.berlin, duration_s=10)
    assert sites.refuses("berlin")
    assert ("berlin", "teacher-swapped") not in sites.events


@pytest.mark.parametrize("way", TEACHERS)
def test_a_new_folder_is_told_also_after_it_has_outrun_its_old_checkpoints(way):
    sites = Sites(way)
    sites.num_steps["berlin"] = 1000
    sites.run(sites.berlin, sites.lagos, duration_s=3 * NUM_STEPS + 30)
    (link,) = sites.copies.network.links.values()
    link.block(True)
    sites.replace(sites.berlin)
    for _ in range(2):
        sites.run(sites.berlin, duration_s=2 * NUM_STEPS)
    link.block(False)
    sites.run(duration_s=100)
    assert sites.refuses("berlin")
    assert ("berlin", "teacher-swapped") not in sites.events


def interrupted(way):
    """Lagos has finished, and the others have far to go."""
    sites = Sites(way, "tokyo")
    sites.num_steps |= {"berlin": 60, "tokyo": 60}
    sites.run(sites.berlin, sites.lagos, *sites.others, duration_s=20)
    sites.replace(sites.berlin)
    return sites


@pytest.mark.parametrize("way", TEACHERS)
def test_a_replacement_machine_rejoins_while_any_teacher_of_its_run_trains(way):
    sites = interrupted(way)
    sites.run(sites.berlin)
    assert (sites.errors, sites.steps_of("berlin")) == ({}, 60)
    assert {*sites.copies.students["berlin"].codistiller.teacher_versions} == {"lagos", "tokyo"}


@pytest.mark.each_value_once
@pytest.mark.parametrize("way", TEACHERS)
@pytest.mark.parametrize("begins_anew", [False, True])
def test_a_site_takes_nothing_while_it_looks_in_vain_for_a_teacher_that_trains(way, begins_anew):
    sites = interrupted(way)
    sites.replace(*sites.others)
    sites.run(sites.berlin, *sites.others * begins_anew)
    assert sites.refuses("berlin") and sites.refuses("tokyo") == begins_anew
    assert not {("berlin", "teacher-swapped"), ("tokyo", "teacher-swapped")} & {*sites.events}


@pytest.mark.parametrize("way", TEACHERS)
def test_a_checkpoint_that_was_saved_before_the_refusal_is_refused_too(way):
    sites = Sites(way, "tokyo")
    sites.num_steps = dict.fromkeys(sites.num_steps, 40)
    sites.run(sites.berlin, sites.lagos, *sites.others)
    of_the_run = sites.saved["berlin"]
    sites.lagos.kill()
    for node in (sites.berlin, *sites.others):
        sites.replace(node)
    sites.resumes = True
    sites.run(sites.berlin, *sites.others, duration_s=8)
    assert ("berlin", "teacher-swapped") in sites.events
    sites.run(sites.lagos)
    assert sites.refuses("berlin")
    for _ in range(2):
        sites.run(sites.berlin)
        assert sites.refuses("berlin") and "resumes a start" in str(sites.errors["berlin"])
        assert ("berlin", "teacher-swapped") not in sites.events

    sites.saved["berlin"], sites.num_steps["berlin"] = of_the_run, 50  # its user had meant to extend the run
    sites.run(sites.berlin)
    assert (sites.errors, sites.steps_of("berlin")) == ({}, 50)


def test_a_site_that_has_never_had_a_teacher_extends_its_run_in_a_new_folder():
    sites = Sites("codistillation")
    sites.run(sites.berlin)
    sites.run(sites.lagos)
    sites.berlin.kill()
    sites.berlin.forget()
    sites.resumes, sites.num_steps["berlin"] = True, 2 * NUM_STEPS
    sites.run(sites.berlin)
    assert (sites.errors, sites.steps_of("berlin")) == ({}, 2 * NUM_STEPS)


def test_sites_that_resume_in_new_folders_beside_a_finished_one_do_not_wait_for_each_other():
    sites = Sites("codistillation", "tokyo", wait_s=200.0)
    sites.num_steps |= {"berlin": 60, "tokyo": 60}
    sites.run(sites.berlin, sites.lagos, *sites.others, duration_s=1)
    while sites.steps_of("berlin") < 52:
        sites.run(duration_s=1)
    for node in (sites.berlin, *sites.others):
        node.kill()
        node.forget()
    sites.run(duration_s=500)
    sites.resumes = True
    sites.run(sites.berlin, *sites.others, duration_s=60)
    assert (sites.errors, sites.steps_of("berlin"), sites.steps_of("tokyo")) == ({}, 60, 60)


@pytest.mark.parametrize("way", TEACHERS)
def test_a_site_that_is_about_to_refuse_serves_nothing(way):
    sites = finished(way)
    sites.replace(sites.berlin)
    sites.run(sites.lagos, sites.berlin)
    assert sites.refuses("lagos")
    assert sites.steps_of("berlin") == NUM_STEPS
    assert ("berlin", "version-announced") not in sites.events


@pytest.mark.parametrize("way", TEACHERS)
def test_a_latecomer_learns_from_a_peer_that_has_finished(way):
    sites = Sites(way)
    sites.run(sites.lagos)
    sites.run(sites.berlin)
    assert (sites.errors, sites.steps_of("berlin")) == ({}, NUM_STEPS)
    assert ("berlin", "teacher-swapped") in sites.events


@pytest.mark.each_value_once
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("loses_folder", [False, True])
def test_a_script_begins_again_after_a_crash(way, loses_folder):
    sites = Sites(way)
    sites.run(sites.berlin, sites.lagos, duration_s=7.5)
    if loses_folder:
        sites.replace(sites.berlin)
    sites.run(sites.berlin)
    assert (sites.errors, sites.steps_of("berlin")) == ({}, NUM_STEPS)


@pytest.mark.parametrize("way", WAYS)
def test_scripts_extend_a_run_from_their_checkpoints(way):
    sites = finished(way)
    sites.resumes, sites.num_steps = True, dict.fromkeys(sites.num_steps, 2 * NUM_STEPS)
    sites.run(sites.berlin, sites.lagos)
    assert (sites.errors, sites.steps_of("berlin")) == ({}, 2 * NUM_STEPS)
    assert ("berlin", "frame-fetched") in sites.events


@pytest.mark.parametrize("num_steps", [NUM_STEPS, 2 * NUM_STEPS])
def test_members_that_skip_the_published_steps_go_on_without_checkpoints(num_steps):
    sites = finished("global model")
    sites.skips, sites.num_steps = True, dict.fromkeys(sites.num_steps, num_steps)
    sites.run(sites.berlin, sites.lagos)
    assert (sites.errors, sites.steps_of("berlin")) == ({}, num_steps)


@pytest.mark.parametrize(("num_steps", "refuses"), [(NUM_STEPS, True), (2 * NUM_STEPS, False)])
def test_a_complete_run_can_only_be_made_longer(num_steps, refuses):
    sites = finished("global model")
    for node in (sites.berlin, sites.lagos):
        node.store.record.save_finish(
            ("berlin", "lagos")
        )  # as a real node does that has ended without a shortfall
    sites.skips, sites.num_steps = True, dict.fromkeys(sites.num_steps, num_steps)
    sites.run(sites.berlin, sites.lagos)
    assert sites.refuses("berlin") == sites.refuses("lagos") == refuses
    assert refuses or sites.steps_of("berlin") == num_steps


def test_the_next_stage_of_a_global_model_begins_at_step_0():
    sites = finished("global model")
    sites.copies.go_on()
    sites.run(sites.berlin, sites.lagos)
    assert (sites.errors, sites.steps_of("berlin")) == ({}, NUM_STEPS)


def test_a_member_that_has_once_recovered_its_folder_begins_again_after_a_crash():
    sites = Sites("global model")
    sites.num_steps = dict.fromkeys(sites.num_steps, 60)
    sites.run(sites.berlin, sites.lagos, duration_s=7.5)
    sites.replace(sites.berlin)
    sites.run(sites.berlin, duration_s=15)
    assert ("berlin", "contribution-sought") in sites.events
    sites.run(sites.berlin, duration_s=200)
    assert (sites.errors, sites.steps_of("berlin")) == ({}, 60)
