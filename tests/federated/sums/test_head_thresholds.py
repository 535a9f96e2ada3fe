"""What the totals of a classifier's head tell a member that subtracts its own part, and how good that head is."""

import functools
import itertools

import pytest
import torch
from sklearn.linear_model import LogisticRegression
from torch import nn
from torch.nn import functional

from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.discriminant import Moments, OneOfClasses
from p2pcodistill.federated.sums.events import SumTaken
from p2pcodistill.federated.sums.head import HeadExamples, Method, fit_head
from p2pcodistill.federated.sums.head_thresholds import rows_in_a_crowd
from p2pcodistill.federated.sums.last_layer import LastLayer
from p2pcodistill.federated.sums.summing import Sums
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.lockstep_sums import sum_in_lockstep
from p2pcodistill.simulation.scenario.faults import FaultConfig

NUM_FEATURES, NUM_CLASSES = 16, 3
MEANS_KD = torch.randn(NUM_CLASSES, NUM_FEATURES, generator=torch.Generator().manual_seed(0))


class Site:
    """A linear layer on rows with these `counts` of each class."""

    def __init__(self, *counts, min_rows=5, groups=(), **options):
        self.labels_N = torch.arange(len(counts)).repeat_interleave(torch.tensor(counts))
        self.features_ND = self.draw(self.labels_N)
        self.held_out_N = torch.arange(30) % 2
        self.held_out_ND = self.draw(self.held_out_N)
        self.config, self.groups, self.options = SumsConfig(min_rows=min_rows), groups, options
        self.model = nn.Linear(NUM_FEATURES, NUM_CLASSES)

    @staticmethod
    def draw(labels_N):
        return MEANS_KD[labels_N] + torch.randn(len(labels_N), NUM_FEATURES)

    def fit(self, sums):
        layer = LastLayer(self.model, lambda: self.model(self.features_ND[:1]))
        rows = HeadExamples(
            self.labels_N, lambda rows_B: self.model(self.features_ND[rows_B]), 512, self.groups
        )
        validation = HeadExamples(self.held_out_N, lambda rows_B: self.model(self.held_out_ND[rows_B]), 512)
        return fit_head(sums, layer, rows, validation, **self.options)


@pytest.fixture
def parts(monkeypatch):
    """By the name of a sum, what the sites have added to it, in their order."""
    added, add = {}, Sums.add

    def noting(sums, name, tensor, **options):
        if options["num_rows"] >= sums.config.min_rows:
            added.setdefault(name.removeprefix("head: "), []).append(tensor.double())
        return add(sums, name, tensor, **options)

    monkeypatch.setattr(Sums, "add", noting)
    return added


def fit(*sites):
    return sum_in_lockstep({str(index): (site.config, site.fit) for index, site in enumerate(sites)})["0"]


def class_counts_of(parts):
    return torch.stack([part[1 : 1 + NUM_CLASSES] for part in parts.get("moments") or parts["means"]])


@pytest.mark.parametrize(
    "kind", ["few rows", "one large site", "few people", "copies", "a strict member", "enough"]
)
def test_nothing_that_spans_the_rows_is_summed_unless_the_others_have_twice_the_features(parts, kind):
    sizes = {"few rows": (7, 7, 7), "one large site": (500, 7, 7), "enough": (8, 8, 8)}.get(
        kind, (50, 50, 50)
    )
    groups = [index % 10 for index in range(100)] if kind == "few people" else ()
    sites = [Site(size, size, groups=groups) for size in sizes]
    for site in sites if kind == "copies" else ():
        site.features_ND = site.features_ND[::10].repeat_interleave(10, 0)
    if kind == "a strict member":
        sites[1].config = SumsConfig(min_rows_per_feature=13)
    head = fit(*sites)
    if kind == "enough":
        assert head.method is not Method.MEANS and {"moments", "gradient"} <= parts.keys()
        return
    assert head.method is Method.MEANS and not {"moments", "gradient"} & parts.keys()
    assert len(parts["means"][0]) == (1 + NUM_CLASSES) * (1 + NUM_FEATURES) + NUM_FEATURES
    first = sites[0]
    assert (first.model(first.held_out_ND).argmax(1) == first.held_out_N).float().mean() >= 0.9


def test_the_largest_threshold_holds_for_each_class_after_any_member_subtracts_its_own_rows(parts):
    num_with_small_cells = 0
    for seed in range(16):
        torch.manual_seed(seed)
        parts.clear()
        thresholds = torch.randint(2, 8, (2 + seed % 4,)).tolist()
        fit(*(Site(10, 10, int(torch.randint(12, ())), min_rows=own) for own in thresholds))
        counts_MK = class_counts_of(parts)
        others_MK = counts_MK.sum(0) - counts_MK
        assert ((others_MK == 0) | (others_MK >= max(thresholds))).all()
        num_with_small_cells += bool(((counts_MK > 0) & (counts_MK < max(thresholds))).any())
    assert num_with_small_cells > 1, "a few rows are added where enough others hide them"


def test_the_count_of_a_rare_class_is_in_no_total(parts):
    told = []
    for count in (1, 4):
        parts.clear()
        head = fit(Site(20, 20, count), Site(20, 20), Site(20, 20))
        assert (head.rare_classes, head.num_left_out) == ((2,), count)
        told.append(
            [parts["classes"][0].tolist(), parts["rows"][0].tolist(), class_counts_of(parts).tolist()]
        )
    assert told[0] == told[1] and "counts" not in parts


def test_the_visits_of_one_patient_count_once(parts):
    visits = Site(20, 20, 9, groups=[*range(40), *[2**63 + 1] * 9])
    head = fit(visits, Site(20, 20), Site(20, 20), Site(30, 30, groups=[7] * 60))
    assert head.rare_classes == (2,) and head.members == ("0", "1", "2")


@pytest.mark.parametrize("rows_of_a_person", [1, 3])
def test_no_two_labels_or_their_absence_pick_out_a_few_people(rows_of_a_person):
    people_N = torch.arange(120) // rows_of_a_person
    labels_NK = (torch.rand(120, 5) < 0.4).long()
    labels_NK[:, 1] = labels_NK[:, 0]
    labels_NK[:3, 1] = 1 - labels_NK[:3, 0]  # as their difference
    labels_NK[:, 3] = 1 - labels_NK[:, 2]
    labels_NK[60:63, 2:4] = 0  # as what both leave of the total
    is_kept_N = rows_in_a_crowd(labels_NK, people_N, 5)
    assert is_kept_N.sum() >= 90
    columns = functional.pad(labels_NK, (1, 0), value=1)[is_kept_N]
    for factors in itertools.product((-1, 0, 1), repeat=6):
        picked = people_N[is_kept_N][columns @ torch.tensor(factors) != 0].unique()
        assert not 0 < len(picked) < 5


class Student:
    """For virtual time."""

    is_preparing = True

    def __init__(self, site, join):
        self.codistiller = join(site.model)
        self._steps = site.fit(self.codistiller.sums)

    def update(self):
        try:
            return next(self._steps) is None
        except StopIteration as end:
            self.head = end.value
            return False


def test_no_total_lacks_a_member_for_which_the_thresholds_were_checked():
    sites, taken = {name: Site(9, 9) for name in "abc"}, []
    copies = Copies(
        build_topology("full", list(sites)),
        lambda name, join: Student(sites[name], join),
        sums=SumsConfig(),
        step_time_s=1.0,
        faults=[
            FaultConfig(kind="kill", sites=("c",), at_s=4.5),
            FaultConfig(kind="restart", sites=("c",), at_s=900.0),
        ],
        on_event=lambda time_s, site, event: (
            site == "a" and isinstance(event, SumTaken) and taken.append((time_s, event))
        ),
    )
    copies.run()
    times_s = [time_s for time_s, event in taken if event.members]
    assert times_s[0] < 4.5 and times_s[-1] > 900
    assert {tuple(event.members) for _, event in taken if event.members} == {("a", "b", "c")}


@pytest.mark.parametrize("has_several", [False, True])
def test_with_skewed_sites_the_head_is_as_good_as_scikit_learn_on_the_pooled_rows(has_several):
    def draw(labels_N):
        """Classes of unlike spread, which suit no discriminant."""
        noise_ND = torch.randn(len(labels_N), NUM_FEATURES)
        return 0.6 * MEANS_KD[labels_N] + noise_ND * torch.tensor([0.3, 1.0, 2.5])[labels_N, None] + 5

    sites, test_N = [Site(400, 20), Site(0, 300, 30), Site(10, 0, 300)], torch.arange(3000) % 3
    for site in sites:
        site.held_out_N = site.labels_N[::3]
        site.features_ND, site.held_out_ND = draw(site.labels_N), draw(site.held_out_N)
    pooled = torch.cat([site.features_ND for site in sites]), torch.cat([site.labels_N for site in sites])
    test_ND = draw(test_N)
    if has_several:
        for site in sites:
            site.labels_N, site.held_out_N = (
                functional.one_hot(it, 3) for it in (site.labels_N, site.held_out_N)
            )
        fits = [LogisticRegression(max_iter=999).fit(pooled[0], pooled[1] == label) for label in range(3)]
        theirs_NK = torch.stack([torch.from_numpy(it.decision_function(test_ND)) for it in fits], 1)
        loss = functools.partial(functional.binary_cross_entropy_with_logits, target=torch.eye(3)[test_N])
    else:
        theirs_NK = torch.from_numpy(LogisticRegression(max_iter=999).fit(*pooled).decision_function(test_ND))
        loss = functools.partial(functional.cross_entropy, target=test_N)
    assert fit(*sites).method is Method.LOGISTIC
    assert loss(sites[0].model(test_ND)) < 1.03 * loss(theirs_NK.float())
    assert all(torch.equal(site.model.weight, sites[0].model.weight) for site in sites)


def test_members_that_pool_in_different_ways_are_refused():
    with pytest.raises(ConfigError, match=r"task\.pooling"):
        fit(Site(20, 20, pooling="mean"), Site(20, 20))


def test_the_totals_of_an_earlier_release_give_its_head_and_nothing_is_added(parts):
    old, new = [Site(30, 30, 30), Site(30, 30, 30)], Site(30, 30, 30)
    pooled = Moments.zeros(NUM_CLASSES, NUM_FEATURES)

    def as_earlier(site, sums):
        moments, options = Moments.zeros(NUM_CLASSES, NUM_FEATURES), {"num_rows": 90, "number": 0}
        for each in (moments, pooled):
            each.add(site.features_ND.double(), functional.one_hot(site.labels_N).double())
        yield from sums.add("head: counts", torch.tensor([30, 30, 30, 90]), **options)
        yield from sums.add("head: moments", moments.packed().float(), **options)
        yield from sums.add("head: losses", (torch.arange(len(OneOfClasses.grid)) != 14).float(), **options)

    sites = {str(index): (site.config, functools.partial(as_earlier, site)) for index, site in enumerate(old)}
    head = sum_in_lockstep(sites | {"new": (new.config, new.fit)})["new"]
    weight_KD, _ = OneOfClasses(pooled, torch.zeros(3)).layer(14, has_bias=True)
    torch.testing.assert_close(new.model.weight.double(), weight_KD, rtol=1e-4, atol=1e-4)
    assert head.members == ("0", "1") and {len(added) for added in parts.values()} == {2}
