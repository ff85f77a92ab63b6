#!/usr/bin/python3
"""budget.py BEGAN MINUTES ARGUMENT...: runs as many tests as fit in MINUTES from BEGAN, which is in seconds since 1970.

The tests of nextest's profile `safety` run first, however long they take. The others of the profile `all` follow in an order that the commit
decides, and those for which no time is left are named. The arguments go to nextest.

nextest can keep a deadline only by killing tests, which could hide a failure and leave a file system frozen. So the tests run in rounds, and each
round gets a part of the remaining time, at the pace of the rounds before it.
"""

import hashlib
import json
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

# The part of the remaining time that a round is planned for. The rest allows for a round that is slower than the ones before.
SHARE = 0.5
# With fewer seconds left no round begins, because a single test can take that long.
SHORTEST_ROUND = 200
# The seconds for each unit of cost that are assumed before any test has run, and as how many units that assumption counts.
FIRST_PACE, FIRST_WEIGHT = 4, 10
# The usual time of a test, by the start of its suite's name.
COSTS = {"containers-dcs": 15, "containers-": 5, "loopback-interop": 5, "loopback-agent": 1, "loopback-": 0.2}
LOGS = Path("target/test-logs")


class Test(NamedTuple):
    binary: str
    name: str

    def cost(self) -> float:
        return next((cost for suite, cost in COSTS.items() if f"::{suite}" in self.binary), 0)


def listed(profile: str, arguments: list[str]) -> set[Test]:
    command = ["cargo", "nextest", "list", "--profile", profile, "--message-format", "json", *arguments]
    suites = json.loads(subprocess.check_output(command))["rust-suites"]
    return {
        Test(binary, name)
        for binary, suite in suites.items()
        for name, case in suite["testcases"].items()
        if case["filter-match"]["status"] == "matches"
    }


def run(profile: str, arguments: list[str], kept_as: str) -> Counter[str]:
    """Runs one round, and returns its totals."""
    report = Path(f"target/nextest/{profile}/junit.xml")
    report.unlink(missing_ok=True)
    status = subprocess.call(["cargo", "nextest", "run", "--profile", profile, *arguments])
    root = ElementTree.parse(report.rename(LOGS / f"{kept_as}.xml")).getroot()
    failed = int(root.attrib["failures"]) + int(root.attrib["errors"])
    return Counter(passed=int(root.attrib["tests"]) - failed, failed=failed or int(status != 0))


def take(waiting: list[Test], cost: float) -> list[Test]:
    """Removes tests from the front of the list until they cost that much."""
    taken = []
    while waiting and cost > 0:
        taken.append(waiting.pop(0))
        cost -= taken[-1].cost()
    return taken


def main() -> int:
    began, minutes, *arguments = sys.argv[1:]
    deadline = float(began) + float(minutes) * 60
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], text=True)
    safety = listed("safety", arguments)
    waiting = sorted(listed("all", arguments) - safety, key=lambda test: hashlib.sha256(f"{commit}{test}".encode()).digest())

    started = time.time()
    totals = run("safety", arguments, "safety") if safety else Counter()
    spent = sum(test.cost() for test in safety)
    while waiting and (left := deadline - time.time()) > SHORTEST_ROUND:
        pace = (time.time() - started + FIRST_PACE * FIRST_WEIGHT) / (spent + FIRST_WEIGHT)
        tests = take(waiting, SHARE * left / pace)
        filters = [f"--filterset=binary_id(={test.binary}) & test(={test.name})" for test in tests]
        totals += run("all", arguments + filters, f"until-{len(waiting)}-are-left")
        spent += sum(test.cost() for test in tests)

    left_out = "".join(f"left out: {test.binary} {test.name}\n" for test in sorted(waiting))
    (LOGS / "left-out.txt").write_text(left_out)
    if waiting:
        print(f"{left_out}{len(waiting)} tests did not fit in BUDGET={minutes}. Without it, all of them run.")
    print(f"{totals['passed']} passed, {totals['failed']} failed")
    return int(totals["failed"] != 0)


if __name__ == "__main__":
    sys.exit(main())
