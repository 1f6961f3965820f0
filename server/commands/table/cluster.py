"""Rows of the command table: Redis Cluster. They need the setting `redis_cluster`."""

from everwrite.server.commands.handlers.rows import Row

_ASKS = "loading stale"
_ADMIN = "admin stale"
_MODE = "loading stale fast"
_NODES = "Not supported: use `everwrite cluster add-node` and `everwrite ring apply`"
_SLOTS = "Not supported: the ring places the keys"
_NO_INDEX = "Not supported: keys are not indexed by slot"
_NO_BUS = "Not supported: there is no cluster bus"

ROWS: tuple[Row, ...] = (
    Row("cluster", -2, "", "", "3.0.0", "Describe the region as a Redis Cluster, if `redis_cluster` is set"),
    Row("cluster|slots", 2, _ASKS, "", "3.0.0", "Get the slot ranges with their leaders and replicas"),
    Row("cluster|shards", 2, _ASKS, "", "7.0.0", "Describe the shards"),
    Row("cluster|nodes", 2, _ASKS, "", "3.0.0", "Describe the region's data nodes, and this node"),
    Row("cluster|info", 2, _ASKS, "", "3.0.0", "Get the state: `fail` while a slot has no leader"),
    Row("cluster|keyslot", 3, _ASKS, "", "3.0.0", "Compute a key's slot", syntax="key"),
    Row("cluster|myid", 2, _ASKS, "", "3.0.0", "Get this node's id"),
    Row("cluster|myshardid", 2, _ASKS, "", "7.2.0", "Get the id of this node's shard"),
    Row("cluster|replicas", 3, _ADMIN, "", "5.0.0", "Describe the replicas of a leader", syntax="node-id"),
    Row("cluster|slaves", 3, _ADMIN, "", "3.0.0", "Describe the replicas of a leader", syntax="node-id"),
    Row("cluster|countkeysinslot", 3, "stale", "", "3.0.0", _NO_INDEX, syntax="slot"),
    Row("cluster|getkeysinslot", 4, "stale", "", "3.0.0", _NO_INDEX, syntax="slot count"),
    Row("cluster|links", 2, "stale", "", "7.0.0", _NO_BUS),
    Row("cluster|count-failure-reports", 3, _ADMIN, "", "3.0.0", _NO_BUS, syntax="node-id"),
    Row("cluster|failover", -2, _ADMIN, "", "3.0.0", "Not supported: nodes elect their leaders"),
    Row("cluster|meet", -4, _ADMIN, "", "3.0.0", _NODES),
    Row("cluster|replicate", 3, _ADMIN, "", "3.0.0", _NODES),
    Row("cluster|forget", 3, _ADMIN, "", "3.0.0", _NODES),
    Row("cluster|reset", -2, f"{_ADMIN} noscript", "", "3.0.0", _NODES),
    Row("cluster|addslots", -3, _ADMIN, "", "3.0.0", _SLOTS),
    Row("cluster|addslotsrange", -4, _ADMIN, "", "7.0.0", _SLOTS),
    Row("cluster|delslots", -3, _ADMIN, "", "3.0.0", _SLOTS),
    Row("cluster|delslotsrange", -4, _ADMIN, "", "7.0.0", _SLOTS),
    Row("cluster|flushslots", 2, _ADMIN, "", "3.0.0", _SLOTS),
    Row("cluster|setslot", -4, _ADMIN, "", "3.0.0", _SLOTS),
    Row("cluster|bumpepoch", 2, _ADMIN, "", "3.0.0", _SLOTS),
    Row("cluster|set-config-epoch", 3, _ADMIN, "", "3.0.0", _SLOTS),
    Row("cluster|saveconfig", 2, _ADMIN, "", "3.0.0", _SLOTS),
    Row("readonly", 1, _MODE, "@connection", "3.0.0", "Let a replica take reads without `MOVED`",
        differs="Reads keep their consistency level."),
    Row("readwrite", 1, _MODE, "@connection", "3.0.0", "Undo `READONLY`"),
    Row("asking", 1, "fast", "@connection", "3.0.0", "No effect: no command gets `ASK`"),
)  # fmt: skip
