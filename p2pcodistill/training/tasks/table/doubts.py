"""What a person would question in a column before training on it. Each doubt continues a sentence that begins with the
column's name, and says how to settle it. Nodes import this, so it needs no numpy."""

from __future__ import annotations

import json
import re
import statistics
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from itertools import groupby, pairwise

from p2pcodistill.assembly.config.tasks.table_format import category_of, simplified
from p2pcodistill.training.data.values import GAP_CODES, answer_of, is_number, split_unit
from p2pcodistill.training.tasks.table.categories import unlisted_category
from p2pcodistill.training.tasks.table.samples import Sample

_MOST = 0.8
_MIN_DISTINCT = 5
_MIN_ROWS_OF_OTHER_CLASSES = 10
_MONTHS = "jan|feb|m[aä]r|apr|ma[iy]|jun|jul|aug|sep|o[ck]t|nov|de[cz]"
_DATE = re.compile(
    rf"(?:\d{{4}}[-/.]\d\d?[-/.]\d\d?|\d\d?[-/.]\d\d?[-/.]\d\d(?:\d\d)?|\d\d?\W{{0,2}}(?:{_MONTHS})[a-z]*\W{{0,2}}\d{{2,4}}"
    rf"|(?:{_MONTHS})[a-z]*\W{{1,2}}(?:\d\d?\W{{1,2}})?\d{{2,4}}|(?:19|20)\d\d-(?:\d\d|q\d)|\d\d?/(?:19|20)\d\d|\d\d?:\d\d)"
    r"(?:[ t:,].{0,30})?"
)
_DATE_AS_NUMBER = re.compile(
    r"(?:19|20)\d\d(?:0[1-9]|1[0-2])(?:(?:0[1-9]|[12]\d|3[01])(?:\d{4}|\d{6})?)?|[0-3]?\d[0-3]\d(?:19|20)\d\d"
)
_NAME_OF_DATES = re.compile(
    r"(?:^|[\W_])(?:dob|dt|admitted|discharged|timestamp)(?:$|[\W_])|date(?:$|[\W_t])|datum"
)
_NAME_OF_CODES = re.compile(
    r"(?:^|[\W_])(?:zip|plz|postal|icd\d*|cpt|drg|ops|snomed|loinc|(?:zip|post)?code)(?:$|[\W_])"
)
_LIMIT = re.compile(r"\s*[<>≤≥]=?\s*[\d.,]+\s*")
_SPACED_UNIT = re.compile(r"[+-]?[\d.,]+(?: \D.*|%)")
_MARKED_NUMBER = re.compile(r"[^\w<>≤≥]{0,3}\d[\d.,]*(?: ?/ ?\d+)?\W{0,3}")
_COUNTED_DATES = ((36_526, 49_310), (1e9, 2e9), (1e12, 2e12))
"""The years from 2000 to about 2035 in Excel's days, and in Unix's seconds and milliseconds."""
_LEADING_ZERO = re.compile(r"\s*0\d")
_BETWEEN_WORDS = re.compile(r"(?<=\w)[\s_.-]+(?=[^\W\d])")
_DATES = "leave it out with task.ignored_columns, or replace it by a number that means the same for new rows, such as an age"


def numbers_in_disguise(name: str, sample: Sample) -> str | None:
    """The doubt about a column of texts that should be one of numbers, if it is one."""
    texts = sample.texts
    if _most_match(_DATE, texts):
        return None
    if sample.is_factor and len({*sample.numbers}) > 2 * _MIN_DISTINCT and len(sample.numbers) == len(texts):
        return (
            "is a factor whose many levels are all numbers: to read them as numbers, list it in task.scales"
        )
    with_units = [parts for parts in map(split_unit, texts) if parts]
    units = Counter(unit for _, unit in with_units)
    if (
        len(with_units) + len(sample.numbers) >= _MOST * len(texts)
        and len({number for number, _ in with_units})
        >= (3 if _most_match(_SPACED_UNIT, texts) else _MIN_DISTINCT)
        and (len(units) == 1 or (len(units) <= 3 and max(map(len, units)) > 1))
    ):
        if len({*map(simplified, units)}) > 1:
            return f"has numbers in several units ({', '.join(units)}): convert them to one"
        unit = next(iter(units))
        return f"has numbers with the unit {unit!r}: set task.format.units = {_inline(name, _quoted(unit))} to read them"
    limits = [text.strip() for text in texts if _LIMIT.fullmatch(text)]
    num_distinct = len({*sample.numbers})
    if limits and num_distinct >= 3 and len(limits) + len(sample.numbers) >= _MOST * len(texts):
        example = _inline(name, _inline(Counter(limits).most_common(1)[0][0], "NUMBER"))
        return f"has numbers and limits of detection: set task.format.values = {example} to read them"
    if num_distinct >= 2 * _MIN_DISTINCT and not sample.has_numbers and _are_measured(sample):
        return "has numbers among texts: map the texts to numbers or to gaps in task.format.values"
    is_marked = len(sample.numbers) < len(texts) and _most_match(_MARKED_NUMBER, texts)
    if is_marked and len({*texts}) >= _MIN_DISTINCT:
        return "has numbers with marks, such as (5), 5- or 120/80: write one plain number in each cell"
    return None


def _are_measured(sample: Sample) -> bool:
    others = {text for text in sample.texts if not is_number(text)}
    return 0 < len(others) <= _MIN_DISTINCT and len(sample.numbers) < len(sample.texts)


def doubts_of_categories(name: str, sample: Sample, *, is_declared: bool) -> Iterator[str]:
    """Of a column whose categories are hashed. If the site's file `is_declared` it so, its type is not questioned."""
    if not is_declared:
        if doubt := numbers_in_disguise(name, sample):
            yield f"counts as categories, but {doubt}"
            return
        if _most_match(_DATE, sample.texts):
            yield f"has dates or times, each of which counts as a category: {_DATES}"
            return
    texts = {*sample.texts}
    categories = {*map(unlisted_category, texts)}
    alike = Counter(_skeleton(category) for category in categories)
    # The blood group A is not short for AB.
    initials = Counter(
        category[0] for category in categories if category.isalpha() and category.lower() != "ab"
    )
    has_initial = len(categories) <= _MIN_DISTINCT and any(
        initials[category] == 2 for category in categories if len(category) == 1
    )
    if max(alike.values(), default=0) > 1 or has_initial:
        yield (
            "has categories that only differ in leading zeros, accents, hyphens or an abbreviation, and are kept apart: if "
            "they are the same, map them in task.format.values"
        )
    answers = Counter(answer_of(plain) for plain in {*map(simplified, texts)})
    if max(answers[True], answers[False]) > 1 and answers[None] > 2:
        yield "has several spellings of yes or no, which count as one: if they differ, list all values in task.categories"


def doubts_of_numbers(name: str, sample: Sample, *, is_declared: bool) -> Iterator[str]:
    """Of a column of numbers, like `doubts_of_categories`."""
    counts = Counter(sample.numbers)
    if not is_declared and counts:
        as_codes = (
            f"if they are codes, set task.categories = {_inline(name, '[]')}; if not, list it in task.scales"
        )
        is_whole = all(number.is_integer() for number in counts)
        is_date = _NAME_OF_DATES.search(name) is not None and min(counts) > 3000
        is_date |= len(counts) >= _MIN_DISTINCT and any(
            low < min(counts) and max(counts) < high for low, high in _COUNTED_DATES
        )
        if is_date or (is_whole and all(_DATE_AS_NUMBER.fullmatch(f"{number:.0f}") for number in counts)):
            yield f"counts as numbers, but seems to have dates: {_DATES}"
            return
        if any(map(_LEADING_ZERO.match, sample.texts)):
            yield f"counts as numbers, but has leading zeros: {as_codes}"
            return
        if len(counts) > 2 and (_NAME_OF_CODES.search(name) or (is_whole and _seem_codes(counts))):
            yield f"counts as numbers, but seems to have codes: {as_codes}"
            return
    if (code := _gap_code(counts)) is not None:
        example = _inline(name, _inline(f"{code:g}", '""'))
        yield f"is {code:g} in {counts[code]} row(s), unlike the others: for a gap, set task.format.values = {example}"
    elif _has_two_scales(sample.numbers):
        yield "has two groups of values that are far apart: check that all rows have the same unit"


def gives_away(cells: Sequence[Hashable], labels: Sequence[float], *, has_classes: bool) -> bool:
    """Whether a column alone tells the label of nearly every row. `cells` are numbers, categories, or None for gaps."""
    pairs = list(zip(cells, labels, strict=True))
    numbers = sorted((cell, label) for cell, label in pairs if isinstance(cell, float))
    if not has_classes:
        if len(numbers) < 2 * _MIN_ROWS_OF_OTHER_CLASSES or any(
            len({*each}) < 3 for each in zip(*numbers, strict=True)
        ):
            return False
        return abs(statistics.correlation(*zip(*numbers, strict=True))) > 0.99
    num_others = _num_errors(Counter(labels))
    if num_others < _MIN_ROWS_OF_OTHER_CLASSES:
        return False
    fewest = _errors_by_group([(cell is None, label) for cell, label in pairs])
    if len({*cells}) <= len(cells) / 10:
        fewest = min(fewest, _errors_by_group(pairs))
    if numbers and len({*labels}) == 2:
        gaps = Counter(label for cell, label in pairs if cell is None)
        fewest = min(fewest, _errors_by_threshold(numbers) + _num_errors(gaps))
    return fewest <= num_others / 20


def _num_errors(counts: Counter[float]) -> int:
    """Of predicting the most frequent label."""
    return counts.total() - max(counts.values(), default=0)


def _errors_by_group(pairs: Sequence[tuple[Hashable, float]]) -> int:
    groups: dict[Hashable, Counter[float]] = defaultdict(Counter)
    for cell, label in pairs:
        groups[cell][label] += 1
    return sum(map(_num_errors, groups.values()))


def _errors_by_threshold(ascending: Sequence[tuple[float, float]]) -> int:
    first = ascending[0][1]
    errors = sum(label == first for _, label in ascending)  # if `first` is predicted below the threshold
    fewest = len(ascending)
    for _, equal in groupby(ascending, key=lambda pair: pair[0]):
        errors += sum(-1 if label == first else 1 for _, label in equal)
        fewest = min(fewest, errors, len(ascending) - errors)
    return fewest


def _gap_code(counts: Counter[float]) -> float | None:
    """A usual code for gaps that lies apart from all other values, or that is far more frequent than those around it."""
    for code in sorted(GAP_CODES & counts.keys(), key=abs, reverse=True):
        rest = [
            number for number in counts if number != code and (abs(number) < 77 or number not in GAP_CODES)
        ]
        if len(rest) < 2:
            continue
        low, high, count = min(rest), max(rest), counts[code]
        if code > 0:
            is_above = code > (1.3 if count > 1 and code > 9 else 2) * high > 0 and low >= 0
            is_heaped = code >= 999 and count > 5 * max(counts[number] for number in rest)
            is_odd = is_above or is_heaped
        elif code < 0:
            is_odd = (
                low >= 0 and (code < -1 or (count > 1 and len(rest) >= _MIN_DISTINCT))
            ) or code < 3 * low < -20
        else:
            is_odd = len(rest) >= 4 * _MIN_DISTINCT and low > statistics.median(rest) / 4 > 0
            is_odd = is_odd and _lower_fence([number for number in counts.elements() if number]) > 0
        if is_odd:
            return code
    return None


def _lower_fence(numbers: Sequence[float]) -> float:
    """Tukey's: what lies below it is an outlier."""
    lower, _, upper = statistics.quantiles(numbers)
    return lower - 1.5 * (upper - lower)


def _has_two_scales(numbers: Sequence[float]) -> bool:
    positive = sorted(number for number in numbers if number > 0)
    return any(
        larger > 8 * smaller and min(len({*positive[:place]}), len({*positive[place:]})) >= _MIN_DISTINCT
        for place, (smaller, larger) in enumerate(pairwise(positive), 1)
    )


def _seem_codes(counts: Counter[float]) -> bool:
    """Whether few long numbers repeat, which are neither years nor round."""
    are_years = min(counts) >= 1900 and max(counts) <= 2100
    are_round = sum(number % 50 == 0 for number in counts) > len(counts) / 2
    is_sparse = max(counts) - min(counts) > 20 * len(counts) and len(counts) <= counts.total() / 10
    return min(counts) >= 1000 and is_sparse and not are_years and not are_round


def _most_match(pattern: re.Pattern[str], texts: Sequence[str]) -> bool:
    return sum(pattern.fullmatch(simplified(text[:100])) is not None for text in texts) > _MOST * len(texts)


def _skeleton(category: str) -> str:
    letters = (each for each in unicodedata.normalize("NFD", category) if not "\u0300" <= each <= "\u036f")
    return _BETWEEN_WORDS.sub("", category_of("".join(letters)))


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _inline(key: str, value: str) -> str:
    """A table of TOML with one key."""
    return f"{{ {key if re.fullmatch('[A-Za-z0-9_-]+', key) else _quoted(key)} = {value} }}"
