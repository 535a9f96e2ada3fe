"""What the benchmark `tasks` takes from the file that `compare` writes."""

from benchmarks.learning.tasks import figures_in


def test_each_seed_has_its_figure_on_all_rows_and_the_sites_at_home() -> None:
    def table(**own: list[float]) -> dict[str, dict[str, list[float]]]:
        return {site.replace("_", " "): {"alone": [2, 4], "own": values} for site, values in own.items()}

    values, losses = table(a=[0.2, 0.4], b=[0.6, 1], all_sites=[0.1, 0.3]), table(a=[1, 2], b=[3, 3])
    assert [*figures_in({"seeds": [5, 7], "values": values, "log_losses": losses})][2:] == [
        ("own", 5, {"value": 0.1, "at_home": 0.4, "home_loss": 2, "worst": 0.5}),
        ("own", 7, {"value": 0.3, "at_home": 0.7, "home_loss": 2.5, "worst": -0.25}),
    ]


def test_sites_without_test_rows_of_their_own_have_no_figure_at_home() -> None:
    assert [*figures_in({"seeds": [0], "values": {"all sites": {"pooled": [0.5]}}})] == [
        ("pooled", 0, {"value": 0.5})
    ]
