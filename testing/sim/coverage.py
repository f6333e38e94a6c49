"""Prints the table of `testing/sim/coverage` from sim.json and tests.json in a directory, and writes missed.txt there."""

import collections
import json
import os
import pathlib
import sys

CORES = {
    "coordinator": ("coordinator/src/",),
    "registry": ("server/src/core/", "server/src/recovery/"),
    "registry replication": ("server/src/member/",),
    "node": ("node/src/core/",),
}

Branch = collections.namedtuple("Branch", "path line column end_line end_column outcome")


def read_files(export):
    """Reads the output of `llvm-cov export`, and returns the data of each source file."""
    files = json.loads(export.read_text(encoding="utf-8"))["data"][0]["files"]
    return {os.path.relpath(file["filename"]): file for file in files}


def count_branches(files):
    """Returns how often each branch was taken, summed over the instances of generic functions."""
    counts = collections.Counter()
    for path, file in files.items():
        for *place, true, false in (branch[:6] for branch in file["branches"]):
            counts[Branch(path, *place, "true")] += true
            counts[Branch(path, *place, "false")] += false
    return counts


def describe(branch, is_tested):
    line = pathlib.Path(branch.path).read_text(encoding="utf-8").splitlines()[branch.line - 1]
    end = branch.end_column - 1 if branch.end_line == branch.line else None
    verdict = "only in unit tests" if is_tested else "never"
    return f"{branch.path}:{branch.line}: {verdict} {branch.outcome}: {line[branch.column - 1 : end]}\n"


def share(part, total):
    return f"{100 * part / total:.1f}%"


def main():
    directory = pathlib.Path(sys.argv[1])
    files = read_files(directory / "sim.json")
    simulated = count_branches(files)
    tested = count_branches(read_files(directory / "tests.json"))
    print("| core | branches | simulated lines | simulated branches | with golden scripts and unit tests |")
    print("| --- | ---: | ---: | ---: | ---: |")
    report = []
    for name, prefixes in CORES.items():
        branches = sorted(branch for branch in simulated if branch.path.startswith(prefixes))
        missed = [branch for branch in branches if not simulated[branch]]
        report += (describe(branch, tested[branch]) for branch in missed)
        lines = [file["summary"]["lines"] for path, file in files.items() if path.startswith(prefixes)]
        total = len(branches)
        cells = [
            share(sum(it["covered"] for it in lines), sum(it["count"] for it in lines)),
            share(total - len(missed), total),
            share(total - sum(not tested[branch] for branch in missed), total),
        ]
        print(f"| {name} | {total} | {' | '.join(cells)} |")
    (directory / "missed.txt").write_text("".join(report), encoding="utf-8")


main()
