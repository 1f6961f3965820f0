"""`everwrite lab corrupt`: flips a bit in a table file of a running node."""

import random
from pathlib import Path

from everwrite.errors import LabError, translating
from everwrite.server.tools.labs.control import LabStatus, NodeStatus

__all__ = ["find_node", "flip_table_bit"]


def find_node(status: LabStatus, name: str) -> NodeStatus:
    """The running node that REGION (its node 0), REGION/NUMBER or a node id names. Raises `LabError`."""
    for node in status.nodes:
        if node.node in (name.replace("/", "-"), f"{name}-0"):
            if node.pid is None:
                raise LabError(f"{node.node} is not running: start it with `everwrite lab start`")
            if len(status.nodes) == 1:
                raise LabError("this lab has one node, so no replica could repair the damage: start a larger one")
            return node
    raise LabError(f"there is no node {name}: the nodes are {', '.join(node.node for node in status.nodes)}")


def flip_table_bit(directory: Path) -> tuple[Path, int]:
    """Damage the largest table of a data directory. Returns the file and the byte offset. Raises `LabError`."""
    with translating((OSError, ValueError), LabError, f"no table file in {directory} could be changed: "):
        size, path = max((path.stat().st_size, path) for path in (directory / "tables").glob("*.table"))
        # The first half has data blocks, also in a small table.
        offset = random.randrange(size // 4, size // 2)
        with path.open("r+b") as file:
            file.seek(offset)
            flipped = bytes([file.read(1)[0] ^ 1])
            file.seek(offset)
            file.write(flipped)
    return path, offset
