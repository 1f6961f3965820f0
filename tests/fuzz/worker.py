"""The process that fuzzes one target. Arguments: the target, its directory, and libFuzzer's."""

from __future__ import annotations

import hashlib
import importlib
import math
import os
import sys
import traceback
from pathlib import Path
from random import Random

import atheris


def main() -> None:
    name, work = sys.argv[1], Path(sys.argv[2])
    del os.environ["LD_PRELOAD"]  # only Python can load these libraries, and reports run a symbolizer
    with atheris.instrument_imports(include=["everwrite"]):
        target = importlib.import_module(f"tests.fuzz.targets.{name}")
    for seed in target.seeds():
        (work / "corpus" / hashlib.sha1(seed).hexdigest()).write_bytes(seed)
    arguments = [sys.argv[0], *sys.argv[3:]]
    if words := getattr(target, "WORDS", ()):
        lines = ('"{}"\n'.format("".join(f"\\x{byte:02x}" for byte in word)) for word in words)
        (work / "dictionary").write_text("".join(lines), encoding="ascii")
        arguments.append(f"-dict={work / 'dictionary'}")

    unmutated_left: float = 2 * len(list((work / "corpus").iterdir())) + 10

    def mutate_bytes(data: bytes) -> bytes:
        return atheris.Mutate(data or b"\0", len(data) + 32)

    def mutate(data: bytes, size_max: int, seed: int) -> bytes:
        nonlocal unmutated_left
        unmutated_left = math.inf
        if not hasattr(target, "mutate"):
            return atheris.Mutate(data or b"\0", size_max)
        return target.mutate(data, Random(seed), mutate_bytes)[:size_max]

    def check(data: bytes) -> None:
        nonlocal unmutated_left
        unmutated_left -= 1
        assert unmutated_left > 0, "libFuzzer does not call the custom mutator"
        try:
            target.check(data)
        except Exception as error:  # the parent reports it; going on finds other failures in the same run
            report = "".join(traceback.format_exception(error))
            places = [line for line in report.splitlines() if 'File "' in line]
            path = work / f"failure-{hashlib.sha1(repr(places).encode()).hexdigest()[:12]}"
            if not path.exists():
                path.write_bytes(data)
                print(f"FAILURE for the input {path}\n{report}", file=sys.stderr)

    atheris.Setup(arguments, check, custom_mutator=mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
