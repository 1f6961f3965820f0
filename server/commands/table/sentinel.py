"""Rows of the command table: Sentinel. Applications need its queries to connect, so they are not `@admin` here."""

from everwrite.server.commands.handlers.rows import Row

_ASKS = "noscript loading stale"
_ADMIN = f"admin {_ASKS}"
_MEMBERS = "Not supported: a node monitors its own cluster"
_SETTINGS = "Not supported: use the node's settings"

ROWS: tuple[Row, ...] = (
    Row("sentinel", -2, "on_sentinel no_pause", "", "2.8.4", "Find the leader of a region"),
    Row("sentinel|get-master-addr-by-name", 3, _ASKS, "@connection", "2.8.4", "Get the leader's address", syntax="name",
        differs="Null while no leader is known."),
    Row("sentinel|masters", 2, _ASKS, "@connection", "2.8.4", "Describe the leader for each master name"),
    Row("sentinel|master", 3, _ASKS, "@connection", "2.8.4", "Describe the leader", syntax="name"),
    Row("sentinel|replicas", 3, _ASKS, "@connection", "5.0.0", "Describe the other data nodes", syntax="name"),
    Row("sentinel|slaves", 3, _ASKS, "@connection", "2.8.0", "Describe the other data nodes", syntax="name"),
    Row("sentinel|sentinels", 3, _ASKS, "@connection", "2.8.4", "Describe the other nodes that answer for a name",
        syntax="name"),
    Row("sentinel|ckquorum", 3, _ASKS, "@connection", "2.8.4", "Check that a majority of the data nodes is alive",
        syntax="name"),
    Row("sentinel|myid", 2, _ASKS, "@connection", "6.2.0", "Get this node's id"),
    Row("sentinel|failover", -3, _ADMIN, "", "2.8.4", "Not supported: nodes elect their leaders"),
    Row("sentinel|monitor", 6, _ADMIN, "", "2.8.4", _MEMBERS),
    Row("sentinel|remove", 3, _ADMIN, "", "2.8.4", _MEMBERS),
    Row("sentinel|reset", 3, _ADMIN, "", "2.8.4", _MEMBERS),
    Row("sentinel|set", -5, _ADMIN, "", "2.8.4", _SETTINGS),
    Row("sentinel|config", -4, _ADMIN, "", "6.2.0", _SETTINGS),
    Row("sentinel|flushconfig", 2, _ADMIN, "", "2.8.4", _SETTINGS),
)  # fmt: skip
