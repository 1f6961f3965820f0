"""Print the requirements that install the lowest allowed version of every dependency, for `.ci/soak lowest`."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path


def requirements(pyproject: Path) -> list[str]:
    """Build, runtime and optional dependencies pinned to their floors, and the test tools as they are declared."""
    content = tomllib.loads(pyproject.read_text(encoding="utf-8"))
    extras = content["project"]["optional-dependencies"]
    pins = {}
    for requirement in (*content["build-system"]["requires"], *content["project"]["dependencies"], *extras["geoip"]):
        found = re.match(r"([\w-]+)>=([\d.]+)", requirement)
        if found is None:
            raise SystemExit(f"{requirement} has no lower bound")
        pins[found[1]] = f"{found[1]}=={found[2]}"
    return [*pins.values(), *(tool for tool in extras["test"] if re.split(r"[^\w-]", tool)[0] not in pins)]


if __name__ == "__main__":
    print(*requirements(Path(__file__).parents[1] / "pyproject.toml"), sep="\n")
