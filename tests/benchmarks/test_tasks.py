"""What the benchmark `tasks` takes from the file that `compare` writes."""

from benchmarks.learning.tasks import figures_in


def test_each_seed_has_its_figure_on_all_rows_and_the_sites_mean_at_home() -> None:
    values = {"a": {"alone": [0.2, 0.4]}, "b": {"alone": [0.6, 1.0]}, "all sites": {"alone": [0.1, 0.3]}}
    losses = {"a": {"alone": [1, 2]}, "b": {"alone": [3, 6]}, "all sites": {"alone": [9, 9]}}
    assert [*figures_in({"seeds": [5, 7], "values": values, "log_losses": losses})] == [
        ("alone", 5, {"value": 0.1, "at_home": 0.4, "home_loss": 2}),
        ("alone", 7, {"value": 0.3, "at_home": 0.7, "home_loss": 4}),
    ]


def test_sites_without_test_rows_of_their_own_have_no_figure_at_home() -> None:
    assert [*figures_in({"seeds": [0], "values": {"all sites": {"pooled": [0.5]}}})] == [
        ("pooled", 0, {"value": 0.5})
    ]
