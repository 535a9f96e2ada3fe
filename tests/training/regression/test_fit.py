"""The regression from sums, against statsmodels and scikit-learn on the pooled rows."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
from helpers.lockstep import columns_of, studies_of
from helpers.wording import Naming
from scipy.stats import chi2
from sklearn.linear_model import LogisticRegression, Ridge

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.at_home import OtherSites, fit_alone, needs_own_intercept
from p2pcodistill.training.regression.estimates import (
    REFERENCE,
    SEPARATED,
    cautions_of,
    coefficients_of,
    plain_coefficients,
)
from p2pcodistill.training.regression.likelihood import means_of
from p2pcodistill.training.regression.study import RegressionStudy
from p2pcodistill.training.regression.summing import Part

TERMS = ["age", "ph", "ward=east", "ward=west"]
REFERENCES = {"references": {"ward": "north"}}


def patients(
    family: str, seed: int = 0, sizes: tuple[int, ...] = (500, 150, 40), shift: float = 0.7
) -> pd.DataFrame:
    """Sites differ in size, age and risk; the last has nobody from the west."""
    random = np.random.default_rng(seed)
    site = np.repeat(np.arange(len(sizes)), sizes)
    age, ph = random.normal(60 + 5 * (site % 3), 10), random.normal(7.4, 0.05, len(site))
    ward = random.choice(["north", "east", "west"], len(site))
    ward[(site == len(sizes) - 1) & (ward == "west")] = "east"
    risk = 0.04 * (age - 60) - 8 * (ph - 7.4) + 0.6 * (ward == "east") + shift * (site % 3 - 1)
    frame = pd.DataFrame({"site": site, "age": age, "ph": ph, "ward": ward})
    if family == "cox":  # in whole units, so with many ties
        time, end = np.ceil(random.exponential(10 * np.exp(-risk))), random.integers(1, 25, len(site))
        return frame.assign(time=np.minimum(time, end), y=(time <= end).astype(int))
    noise = random.gumbel(size=(3, len(site)))
    labels = {
        "gaussian": 1e5 + 300 * (risk + random.normal(size=len(site))),
        "poisson": random.poisson(np.exp(1 + risk)),
        "binomial": (risk + noise[0] > noise[1]).astype(int),
        "multinomial": np.argmax(noise + np.outer([0, 1, -1], risk), axis=0),
    }
    return frame.assign(y=labels[family])


def terms_of(frame: pd.DataFrame) -> pd.DataFrame:
    return pd.get_dummies(frame, columns=["ward"], prefix_sep="=", dtype=float)[TERMS]


def pooled(frame: pd.DataFrame, family: str, terms: pd.DataFrame) -> Any:
    if family == "cox":
        return sm.PHReg(frame["time"], terms, status=frame["y"], strata=frame["site"], ties="efron").fit()
    if family == "poisson":
        counts = sm.GLM(frame["y"], terms, sm.families.Poisson())
        plain = counts.fit(tol=1e-12)
        is_overdispersed = chi2.sf(plain.pearson_chi2, plain.df_resid) < 0.05
        return counts.fit(tol=1e-12, scale="X2", use_t=True) if is_overdispersed else plain
    model = {"gaussian": sm.OLS, "binomial": sm.Logit, "multinomial": sm.MNLogit}[family]
    return model(frame["y"], terms).fit(**({} if family == "gaussian" else {"disp": 0}))


def assert_like(found: RegressionStudy, expected: Any, names: list[str], checked: list[str]) -> None:
    estimated = [
        each for each in coefficients_of(found) if each.term.name in checked and each.error is not None
    ]
    assert len(estimated) == len(checked) * found.question.num_outputs
    intervals = np.asarray(expected.conf_int()).reshape(-1, len(names), 2)
    for each in estimated:
        place = names.index(each.term.name), int(each.outcome or 1) - 1
        value, error, p_value = (
            np.asarray(figures).reshape(len(names), -1)[place]
            for figures in (expected.params, expected.bse, expected.pvalues)
        )
        assert [each.value, each.error] == pytest.approx([value, error], abs=1e-5 * error, rel=0)
        assert [each.low, each.high] == pytest.approx(intervals[place[::-1]], abs=1e-4 * error, rel=0)
        assert each.p_value == pytest.approx(p_value, abs=1e-5)


def first(studies: dict[str, RegressionStudy]) -> RegressionStudy:
    return next(iter(studies.values()))


@pytest.mark.parametrize("family", ["gaussian", "binomial", "multinomial", "poisson", "cox"])
def test_maximum_likelihood_is_that_of_the_pooled_rows(family: str) -> None:
    frame, log = patients(family), list[Part]()
    studies = studies_of(frame, family, log=log, **REFERENCES)
    terms = terms_of(frame).assign(**({} if family == "cox" else {"(Intercept)": 1.0}))

    assert_like(first(studies), pooled(frame, family, terms), [*terms], [*terms])
    assert len({each.fit.parameters_P.tobytes() for each in studies.values()}) == 1
    assert sum(part.name.startswith("newton") for part in log) <= 7
    references = [each.term.name for each in coefficients_of(first(studies)) if each.note == REFERENCE]
    assert {*references} == {"ward=north"}


@pytest.mark.parametrize("family", ["gaussian", "binomial", "multinomial", "poisson"])
def test_intercepts_by_site_are_fixed_effects(family: str) -> None:
    frame = patients(family)
    terms = terms_of(frame).join(pd.get_dummies(frame["site"], prefix="site", dtype=float))
    found = first(studies_of(frame, family, penalty=0.0, has_site_intercepts=True, **REFERENCES))
    assert_like(found, pooled(frame, family, terms), [*terms], TERMS)


def test_a_site_with_one_class_says_nothing_of_the_slopes() -> None:
    frame = patients("binomial")
    frame.loc[frame["site"] == 2, "y"] = 0
    rest = frame[frame["site"] < 2]
    terms = terms_of(rest).join(pd.get_dummies(rest["site"], prefix="site", dtype=float))
    studies = studies_of(frame, "binomial", penalty=0.0, has_site_intercepts=True, **REFERENCES)

    assert_like(first(studies), pooled(rest, "binomial", terms), [*terms], TERMS)
    assert abs(first(studies).fit.parameters_P[0]) < 1
    lone = studies["2"]
    sample = lone.question.sample(lone.design, columns_of(frame[frame["site"] == 2], 2))
    for parameters_P in (fit_alone(lone.design, sample), lone.pooling.fit(sample)):
        assert 0 < means_of("binomial", sample.linear(parameters_P))[:, 1].mean() < 0.15


@pytest.mark.parametrize("family", ["gaussian", "binomial", "multinomial"])
def test_the_penalty_is_that_of_scikit_learn(family: str) -> None:
    frame = patients(family)
    numbers = frame[["age", "ph"]]
    terms = ((numbers - numbers.mean()) / numbers.std(ddof=0)).join(
        pd.get_dummies(frame["ward"], dtype=float)
    )
    found = first(studies_of(frame, family, penalty=30.0))
    sample = found.question.sample(found.design, columns_of(frame, len(found.question.classes)))
    means = means_of(family, sample.linear(found.fit.parameters_P))

    if family == "gaussian":
        expected = Ridge(30).fit(terms, frame["y"]).predict(terms)[:, None]
        means = means * found.design.label.deviation + found.design.label.mean
    else:
        classifier = LogisticRegression(C=1 / 30, solver="newton-cg", tol=1e-12)
        expected = classifier.fit(terms, frame["y"]).predict_proba(terms)
    assert means == pytest.approx(expected, rel=1e-6)
    assert coefficients_of(found) == coefficients_of(first(studies_of(frame, family, penalty=0.0)))


@pytest.mark.parametrize("family", ["gaussian", "binomial"])
def test_the_penalty_is_high_for_noise_and_low_for_a_signal(family: str) -> None:
    frame = patients(family, shift=0)
    noise = frame.assign(y=np.random.default_rng(1).permutation(frame["y"]))
    assert first(studies_of(frame, family)).fit.penalty <= 16
    assert first(studies_of(noise, family)).fit.penalty >= 128


def test_collinear_columns_are_named_and_left_out() -> None:
    frame = patients("cox").assign(
        total=lambda f: f["age"] + 100 * f["ph"], beds=lambda f: 50.0 * f["site"] + 7
    )
    found = first(studies_of(frame, "cox", penalty=0.0, **REFERENCES))

    assert_like(found, pooled(frame, "cox", terms_of(frame)), TERMS, TERMS)
    assert [*cautions_of(found)] == [
        Naming("'total'", "collinear", "age, ph"),
        Naming("'beds'", "collinear", "within any site"),
    ]


@pytest.mark.parametrize("family", ["binomial", "poisson", "cox"])
def test_a_category_that_separates_is_named_and_has_no_coefficient(family: str) -> None:
    frame = patients(family, shift=0)
    frame.loc[frame["ward"] == "west", "y"] = 0
    found, rest = first(studies_of(frame, family, penalty=0.0, **REFERENCES)), frame[frame["ward"] != "west"]
    terms = (
        terms_of(frame).loc[rest.index, TERMS[:3]].assign(**({} if family == "cox" else {"(Intercept)": 1.0}))
    )

    assert_like(found, pooled(rest, family, terms), [*terms], [*terms])
    assert [(each.term.name, each.value) for each in coefficients_of(found) if each.note == SEPARATED] == [
        ("ward=west", None)
    ]
    assert "separated by 'ward=west'" in next(cautions_of(found))


def test_complete_separation_needs_a_penalty() -> None:
    frame = patients("binomial").assign(y=lambda f: (f["age"] > 62).astype(int))
    with pytest.raises(DataError, match="separate the outcomes completely"):
        studies_of(frame, "binomial", penalty=0.0)
    found = first(studies_of(frame, "binomial"))
    assert np.abs(found.fit.parameters_P).max() < 100
    assert {each.value for each in coefficients_of(found) if each.note != REFERENCE} == {None}
    assert [*cautions_of(found)] == [Naming("no estimates", "separate")]


def test_counts_with_a_far_outlier_converge() -> None:
    frame = patients("poisson")
    frame.loc[0, ["age", "y"]] = 900, 20_000
    terms = terms_of(frame).assign(**{"(Intercept)": 1.0})
    found = first(studies_of(frame, "poisson", penalty=0.0, min_rows=1, **REFERENCES))
    assert_like(found, pooled(frame, "poisson", terms), [*terms], [*terms])


@pytest.mark.parametrize("is_adjusted", [False, True])
def test_overdispersed_counts_get_wider_intervals_from_the_same_sums(is_adjusted: bool) -> None:
    frame, log = patients("poisson", shift=0), list[Part]()
    frame["y"] = np.random.default_rng(0).negative_binomial(1, 1 / (1 + np.exp(0.02 * frame["age"])))
    sites = pd.get_dummies(frame["site"] * is_adjusted, prefix="site", dtype=float)
    terms = terms_of(frame).join(sites)
    found = first(studies_of(frame, "poisson", has_site_intercepts=is_adjusted, log=log, **REFERENCES))
    expected = pooled(frame, "poisson", terms)

    assert expected.scale > 3 and not [*cautions_of(found)]
    assert_like(found, expected, [*terms], TERMS)
    assert "clusters" not in {part.name for part in log}


def test_a_model_that_would_give_its_rows_away_is_refused() -> None:
    with pytest.raises(DataError, match=r"5 parameters.* 14 rows .*4 .*'ward'"):
        studies_of(patients("gaussian", sizes=(11, 3)), "gaussian", min_rows=1)
    frame = patients("binomial").assign(y=lambda f: (f.index < 4).astype(int))
    with pytest.raises(DataError, match=r"5 rows .* class '1'"):
        studies_of(frame, "binomial")


@pytest.mark.parametrize("family", ["gaussian", "binomial", "cox"])
def test_a_site_takes_a_fold_out_of_the_pooled_fit_without_a_sum(family: str) -> None:
    frame, options = patients(family), {"penalty": 0.0, **REFERENCES}
    fewer = frame.drop(index=range(50))
    whole, exact = (first(studies_of(rows, family, **options)) for rows in (frame, fewer))
    kept = columns_of(fewer[fewer["site"] == 0], len(whole.question.classes))
    refitted = OtherSites.of(whole).fit_pooled(whole.question.sample(whole.design, kept))

    expected, found, before = (
        np.array([each.value for each in coefficients if each.term.name in TERMS])
        for coefficients in (
            coefficients_of(exact),
            plain_coefficients(whole.design, (), refitted),
            coefficients_of(whole),
        )
    )
    assert np.abs(found - expected).max() < 0.03 * np.abs(before - expected).max()


@pytest.mark.each_value_once
@pytest.mark.parametrize("family", ["gaussian", "binomial", "multinomial", "poisson"])
@pytest.mark.parametrize(("shift", "is_adjusted"), [(0.0, False), (0.8, False), (0.8, True)])
def test_the_own_model_beats_training_alone_and_follows_unlike_sites(
    family: str, shift: float, is_adjusted: bool
) -> None:
    train, test = patients(family, 0, (300, *[50] * 8), shift), patients(family, 1, (500,) * 9, shift)
    losses = []
    num_advised = 0
    for site, found in studies_of(train, family, has_site_intercepts=is_adjusted).items():
        known, new = (
            found.question.sample(
                found.design, columns_of(rows[rows["site"] == int(site)], len(found.question.classes))
            )
            for rows in (train, test)
        )
        num_advised += needs_own_intercept(found, known)
        received = OtherSites.received(found.fit.parameters_P, found.design, known).pooling.fit(known)
        models = found.pooling.fit(known), received, found.fit.parameters_P, fit_alone(found.design, known)
        losses.append([new.losses(new.linear(parameters_P)).mean() for parameters_P in models])
    *own, common, lone = np.mean(losses, axis=0)
    # The sites' risks rise with their ages, so the pooled slope misleads unless it is adjusted for the site.
    assert bool(num_advised) == (shift > 0 and not is_adjusted)
    is_warned = family == "poisson" and num_advised
    assert max(own) < (1.03 if is_warned else 1.0 if shift and family == "binomial" else 0.98) * lone
    assert max(own) < (0.98 if shift else 1.01) * common
