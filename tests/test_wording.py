import pytest
from helpers.wording import Naming


def test_a_text_is_equal_to_what_it_names() -> None:
    assert [Naming("lima", 2, "(1.5 MB")] == ["first line\nlima sent 2 frames (1.5 MB)."]


@pytest.mark.parametrize(
    "text", ["2 from lima", "lima\n2", "lima 20", "lima 2.5", "lima 1,2", "limassol 2", "lima", None]
)
def test_another_order_line_number_or_name_is_not(text: str | None) -> None:
    assert text != Naming("lima", 2)
