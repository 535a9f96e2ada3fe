"""What a check yields, and how that is printed."""

from __future__ import annotations

import json
import sys
import time
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Finding:
    """One measurement. `passed` is None if it is only reported."""

    name: str
    value: Any
    expected: str
    passed: bool | None


def print_finding(check: str, finding: Finding, start_s: float) -> None:
    """A line of JSON, in a single write, since checks run side by side. It has taken the time since `start_s`."""
    line = {
        "check": check,
        "name": finding.name,
        "value": finding.value,
        "expected": finding.expected,
        "passed": finding.passed,
        "seconds": time.perf_counter() - start_s,
    }
    rounded = json.loads(json.dumps(line), parse_float=lambda digits: float(f"{float(digits):.4g}"))
    sys.stdout.write(json.dumps(rounded) + "\n")
    sys.stdout.flush()


def print_findings(check: str, find: Callable[[], Iterable[Finding]]) -> bool:
    """Run a check in this process. Returns whether nothing has failed."""
    has_passed, start_s = True, time.perf_counter()
    try:
        for finding in find():
            print_finding(check, finding, start_s)
            has_passed, start_s = has_passed and finding.passed is not False, time.perf_counter()
    except Exception as error:
        print_error(check, error, start_s)
        return False
    return has_passed


def print_error(check: str, error: Exception, start_s: float) -> None:
    """Its first line is a finding, and all of it goes to the standard error."""
    sys.stderr.write(f"{check}: {''.join(traceback.format_exception(error))}")
    first_line = str(error).partition("\n")[0]
    print_finding(check, Finding("error", f"{type(error).__name__}: {first_line}", "none", False), start_s)
