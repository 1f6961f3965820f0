"""What can be set: the structs that a configuration is made of, with what each field allows and means."""

from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from everwrite.server.common.placement import ring
from everwrite.server.common.placement.driver import MOVES_AT_ONCE
from everwrite.server.common.process.memory_shares import memory_shares
from everwrite.server.common.settings.witness_settings import NO_WITNESS, WITNESS_ALLOWED
from everwrite.server.common.util.addresses import NAME_ALLOWED, NAME_PATTERN
from everwrite.util.resources import memory_capacity

__all__ = ["Bucket", "Certs", "Dns", "Etcd", "Kafka", "NodeConfig", "Peer", "Tls", "cluster_port"]

PREFIX_CHARACTERS_MAX = 512
BUCKETS_MAX = 1024


def _about(description: str, *, allowed: str = "", default: str = "", **limits: Any) -> msgspec.Meta:
    """A setting's description and limits. `allowed` and `default` replace the texts that its type and value give."""
    texts = {name: text for name, text in (("allowed", allowed), ("default", default)) if text}
    return msgspec.Meta(description=description, extra=texts or None, **limits)


Name = Annotated[str, msgspec.Meta(pattern=NAME_PATTERN, extra={"allowed": NAME_ALLOWED})]
ResolverName = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_.]*$",
        extra={"allowed": "a function, as module:function"},
    ),
]
LevelName = Literal["ONE", "LOCAL_QUORUM", "ALL", "GLOBAL_QUORUM", "SERIAL"]
Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]
Weight = Annotated[
    float,
    _about("This node's relative share of the partitions.", ge=ring.WEIGHT_MIN, le=ring.WEIGHT_MAX),
]
Rack = Annotated[
    str,
    _about(
        "Failure domain; the replicas of a partition go to different racks.",
        allowed=f"empty, or {NAME_ALLOWED}",
        pattern=rf"^({NAME_PATTERN[1:-2]})?\Z",
    ),
]
Roles = Annotated[
    tuple[Literal["data", "api", "witness"], ...],
    _about(
        "With data, the node stores partitions; with only api, it forwards requests; a witness only votes.",
        allowed="one or both of data and api, or witness",
        min_length=1,
    ),
]


class Peer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A node to replicate with. `region/node` must be what its certificate says."""

    region: Annotated[Name, _about("The peer's region.")]
    address: Annotated[str, _about("The peer's replication address.", allowed="HOST:PORT, or [IPv6]:PORT")]
    node: Annotated[Name | None, _about("Its node id; without it any node of the region.")] = None
    weight: Weight = 1.0
    rack: Rack = ""
    roles: Roles = ("data",)


class Bucket(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The keys that begin with a prefix, and how they are treated; the longest prefix of a key is its bucket's."""

    prefix: Annotated[
        str,
        _about(
            "Key prefix of the bucket, as UTF-8.",
            allowed=f"text of 1 to {PREFIX_CHARACTERS_MAX} characters",
            min_length=1,
            max_length=PREFIX_CHARACTERS_MAX,
        ),
    ]
    consistency: Annotated[LevelName | None, _about("Default consistency level for keys with this prefix.")] = None
    home: Annotated[Name | None, _about("Home region, which executes all their writes.")] = None
    policy: Annotated[
        Literal["lww", "siblings", "custom", "delete-wins"] | None, _about("Conflict policy for concurrent writes.")
    ] = None
    resolver: Annotated[ResolverName | None, _about("Resolver of the policy custom, as module:function.")] = None


class Certs(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The files of mutual TLS between nodes, as `everwrite certs` makes them."""

    ca: Annotated[Path, _about("The certificate authority that all nodes of the cluster trust (PEM).")]
    cert: Annotated[Path, _about("This node's certificate (PEM).")]
    key: Annotated[Path, _about("The private key of the certificate (PEM).")]


class Tls(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """TLS on the Redis and HTTP ports."""

    cert: Annotated[Path, _about("Certificate chain of the Redis and HTTP ports (PEM), which then speak only TLS.")]
    key: Annotated[Path, _about("The private key of that certificate (PEM).")]
    ca: Annotated[Path | None, _about("The certificate authority of client certificates (PEM).")] = None
    client_certificates: Annotated[
        Literal["required", "optional"] | None,
        _about("Whether clients must show a certificate; with `tls.ca` they must by default."),
    ] = None
    client_user: Annotated[
        Literal["cn", "uri"] | None,
        _about("Log a client in as the user that its certificate names by common name or URI."),
    ] = None
    plain_port: Annotated[Port | None, _about("Further port for Redis clients, without TLS.")] = None


class Dns(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The zone for which a node answers as a name server, in the words of `everwrite dns`."""

    zone: Annotated[
        str,
        _about("Zone for which this node acts as a name server.", allowed="a name, as db.shop.example", min_length=1),
    ]
    regions: Annotated[
        tuple[str, ...],
        _about(
            "Client addresses of each region.", allowed="a list of strings like REGION=ADDRESS,ADDRESS", min_length=1
        ),
    ]
    near: Annotated[
        tuple[str, ...],
        _about(
            "Preferred regions for the clients of a network, country or continent.",
            allowed="a list of strings like NETWORK=REGION,REGION",
        ),
    ] = ()
    weights: Annotated[
        tuple[str, ...],
        _about(
            "Each region's share of clients; the default weight is 1.", allowed="a list of strings like REGION=NUMBER"
        ),
    ] = ()
    servers: Annotated[
        tuple[str, ...],
        _about(
            "The zone's name servers, with addresses for those inside the zone.",
            allowed="a list of strings like NAME or NAME=ADDRESS,ADDRESS",
        ),
    ] = ()
    geoip: Annotated[
        Path | None, _about("GeoIP database in MaxMind's format, for choosing the nearest region.", allowed="a path")
    ] = None
    places: Annotated[
        tuple[str, ...],
        _about("Latitude and longitude of each region.", allowed="a list of strings like REGION=53.3,-6.3"),
    ] = ()
    by_latency: Annotated[
        bool, _about("Send clients of unknown location to the region with the lowest latency from here.")
    ] = False
    ttl: Annotated[int, _about("TTL of answers, in seconds.", ge=0, le=86400)] = 1
    host: Annotated[str, _about("Address of the DNS listener.", allowed="a host name or an IP address")] = "127.0.0.1"
    port: Annotated[Port, _about("Port for DNS over UDP and TCP; 0 lets the system choose.")] = 5353

    def zone_arguments(self) -> dict[str, Any]:
        """The arguments of `zone_of`: all but the listener's address."""
        return {name: value for name, value in msgspec.structs.asdict(self).items() if name not in ("host", "port")}


class Etcd(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Where the configuration of all regions is decided, instead of among the nodes."""

    endpoints: Annotated[
        tuple[Annotated[str, msgspec.Meta(pattern=r"^https?://[^\s/?#@]+:[0-9]{1,5}/?\Z")], ...],
        _about(
            "Members of an etcd cluster that stores the cluster configuration. Must be the same on all nodes.",
            allowed="a list of addresses like http://HOST:PORT",
            min_length=1,
        ),
    ]
    prefix: Annotated[
        str,
        _about(
            "Prefix of the keys in etcd, before the cluster's name.",
            allowed="text that begins with /, without spaces",
            pattern=r"^/[!-~]*\Z",
            max_length=200,
        ),
    ] = "/everwrite"
    lease_seconds: Annotated[int, _about("Lease time of the configuration leader.", ge=2, le=600)] = 10
    ca: Annotated[Path | None, _about("Certificate authority of etcd (PEM), instead of the system's.")] = None
    cert: Annotated[Path | None, _about("Client certificate for etcd (PEM).")] = None
    key: Annotated[Path | None, _about("The private key of that certificate (PEM).")] = None
    user: Annotated[str, _about("User name for etcd.", allowed="a name")] = ""
    password_file: Annotated[Path | None, _about("A file with the password of that user.")] = None


class Kafka(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The Kafka cluster that carries replication between regions, instead of direct connections."""

    brokers: Annotated[
        str,
        _about(
            "Brokers of a Kafka cluster that carries replication to other regions.",
            allowed="HOST:PORT, or several with commas between them",
            min_length=1,
        ),
    ]
    regions: Annotated[
        tuple[Name, ...],
        _about(
            "The regions that are reached through Kafka; without any, all others.", allowed="a list of region names"
        ),
    ] = ()
    topic_prefix: Annotated[
        str,
        _about(
            "Each node reads the topic PREFIX.CLUSTER.REGION.NODE. Must be the same on all nodes.",
            allowed="1 to 50 letters, digits, '.', '_' and '-'",
            pattern=r"^[A-Za-z0-9._-]{1,50}\Z",
        ),
    ] = "everwrite"
    properties: Annotated[Path | None, _about("File of librdkafka properties, such as those for SASL and TLS.")] = None


_SHARES = memory_shares(memory_capacity())


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All that `everwrite serve` needs to know. Every field has a default.

    A struct made by hand isn't checked; `load` checks.
    """

    cluster: Annotated[Name, _about("Name of the cluster; nodes of other clusters are refused.")] = "everwrite"
    region: Annotated[Name, _about("Region of this node.")] = "local"
    node: Annotated[Name, _about("Id of this node, unique in the cluster.", default="<region>-0")] = ""
    data: Annotated[Path, _about("Data directory; created at the first start.")] = Path("everwrite-data")
    durability: Annotated[
        Literal["always", "interval", "os"],
        _about(
            "When the log is synced: always, before each reply; interval, every second; os, when the "
            "operating system decides, or after about 5 seconds."
        ),
    ] = "always"
    consistency: Annotated[LevelName, _about("Default consistency level, for keys whose bucket sets none.")] = (
        "LOCAL_QUORUM"
    )
    ordering: Annotated[
        Literal["home", "local"],
        _about(
            "Where locks, pops, scripts and other commands that need an order run, unless a cluster "
            "setting says otherwise: at their home, or in the client's region, where they can conflict."
        ),
    ] = "home"
    buckets: Annotated[
        tuple[Bucket, ...],
        _about(
            "Key prefixes with their own consistency level, home region or conflict policy.",
            allowed=f"a list of at most {BUCKETS_MAX} tables with prefix, and consistency, home, policy and "
            "resolver, or some of these",
            max_length=BUCKETS_MAX,
        ),
    ] = ()
    resolvers: Annotated[
        tuple[ResolverName, ...],
        _about(
            "Conflict resolvers that `everwrite bucket set` may use, besides those in `buckets`.",
            allowed="a list of at most 100 strings like shop.carts:merge",
            max_length=100,
        ),
    ] = ()
    resolver_timeout_ms: Annotated[int, _about("Time limit of a conflict resolver, per key.", ge=1, le=60_000)] = 200
    script_time_limit_ms: Annotated[
        int, _about("How long a Lua script may run until it is rolled back; 0: no limit.", ge=0, le=60_000)
    ] = 0
    busy_reply_threshold_ms: Annotated[
        int,
        _about("How long a Lua script runs before other clients get `BUSY` and can kill it; 0: never.", ge=0, le=10**9),
    ] = 5000
    script_memory_bytes: Annotated[
        int, _about("How much memory a Lua script may allocate.", ge=1 << 20, le=1 << 32)
    ] = 64 << 20
    conflicts_keep_bytes: Annotated[
        int, _about("Size limit of the conflict journal; 0 disables it.", ge=0, le=1 << 40)
    ] = 64 << 20
    conflicts_keep_seconds: Annotated[
        int, _about("Age limit of the conflict journal; 0: no limit.", ge=0, le=10**9)
    ] = 7 * 86400
    backup_max_age_seconds: Annotated[
        int, _about("Age from which the last backup is a problem; 0: never.", ge=0, le=10**9)
    ] = 2 * 86400
    alert_command: Annotated[
        str,
        _about(
            "Command that gets each region health alert as JSON on its standard input.",
            allowed="a command, without a shell",
        ),
    ] = ""
    alert_webhook: Annotated[
        str,
        _about(
            "URL that gets each alert as the body of a POST.",
            allowed="an address that begins with http:// or https://",
            pattern=r"^(https?://\S+)?$",
        ),
    ] = ""
    request_timeout_ms: Annotated[
        int, _about("How long a request may wait for other replicas.", ge=1, le=3_600_000)
    ] = 2000
    busy_timeout_ms: Annotated[
        int,
        _about(
            "How long a region waits for a node whose event loop is stalled, as by one long command, "
            "before it treats the node as failed. 0: it does not wait.",
            ge=0,
            le=600_000,
        ),
    ] = 30_000
    host: Annotated[
        str,
        _about(
            "Address of the Redis and HTTP listeners; `*` is all IPv4 and IPv6 addresses.",
            allowed="a host name or an IP address",
        ),
    ] = "127.0.0.1"
    insecure_bind: Annotated[bool, _about("Permit a `host` that other machines reach without a password.")] = False
    password_file: Annotated[
        Path | None, _about("File with the password of the user `default`, or several, one per line.")
    ] = None
    http_hosts: Annotated[
        tuple[str, ...],
        _about(
            "DNS names under which the HTTP port of a node without a password is reached.",
            allowed="a list of host names",
        ),
    ] = ()
    tls: Annotated[Tls | None, _about("TLS on the Redis and HTTP ports.", allowed="a table with cert and key")] = None
    redis_port: Annotated[Port, _about("Port for Redis clients; 0 lets the system choose.")] = 7379
    redis_socket: Annotated[
        Path | None, _about("A Unix socket for Redis clients, without TLS. Its owner and group may connect.")
    ] = None
    http_port: Annotated[Port, _about("Port for HTTP; 0 lets the system choose.")] = 7380
    agent_check: Annotated[
        str, _about("Address on which to answer HAProxy's agent check.", allowed="empty, HOST:PORT, or [IPv6]:PORT")
    ] = ""
    peer_host: Annotated[
        str,
        _about(
            "Address of the listener for peers (mutual TLS); `*` is all IPv4 and IPv6 addresses.",
            allowed="a host name or an IP address",
        ),
    ] = "127.0.0.1"
    peer_port: Annotated[
        Port, _about("Port for peers, opened when there are certificates; 0 lets the system choose.")
    ] = 7381
    peers: Annotated[
        tuple[Peer, ...],
        _about("The nodes to replicate with.", allowed="a list of tables with region, address and, if wanted, node"),
    ] = ()
    topology: Annotated[
        str,
        _about(
            "Replication paths between regions. Must be the same on all nodes.",
            allowed="mesh, hub: REGION, OTHER ... or hierarchical: REGION, OTHER ...; REGION, OTHER ...",
        ),
    ] = "mesh"
    witness: Annotated[
        str,
        _about(
            "The witness's region and peer address. The cluster's `replication.witness` overrides it.",
            allowed=WITNESS_ALLOWED,
        ),
    ] = NO_WITNESS
    certs: Annotated[
        Certs | None, _about("Certificates; required with peers.", allowed="a table with ca, cert and key")
    ] = None
    token_keys: Annotated[
        Path | None,
        _about("File of keys that sign session tokens, the same on all nodes. Without it, tokens are unsigned."),
    ] = None
    dns: Annotated[Dns | None, _about("The zone for which this node answers as a name server.")] = None
    etcd: Annotated[
        Etcd | None, _about("The etcd cluster that stores the cluster configuration.", allowed="a table with endpoints")
    ] = None
    kafka: Annotated[
        Kafka | None,
        _about("The Kafka cluster that carries replication between regions.", allowed="a table with brokers"),
    ] = None
    peer_address: Annotated[
        str,
        _about(
            "Address that this node advertises to other nodes.",
            allowed="HOST:PORT, or [IPv6]:PORT",
            default="<peer_host>:<peer_port>",
        ),
    ] = ""
    client_address: Annotated[
        str,
        _about(
            "Address that this node advertises to Redis clients.",
            allowed="HOST:PORT, or [IPv6]:PORT",
            default="<host>:<redis_port>",
        ),
    ] = ""
    client_handoff: Annotated[
        bool,
        _about(
            "Before a stop, move the Redis clients that take maintenance notices to another node of the "
            "region. They must be able to reach every node's client_address."
        ),
    ] = False
    sentinel_master_name: Annotated[
        str,
        _about(
            "Master name for which Sentinel clients get the leader. Give all nodes the same.",
            allowed="1 to 63 letters, digits, '.', '_' and '-'",
            pattern=r"^[A-Za-z0-9._-]{1,63}\Z",
        ),
    ] = "mymaster"
    sentinel_region_failover: Annotated[
        bool,
        _about(
            "Send Sentinel clients to another region while theirs is drained or unhealthy. Give all nodes the same."
        ),
    ] = False
    sentinel_port: Annotated[
        Port, _about("Port on which the node is only a Redis Sentinel, usually 26379. 0: none.")
    ] = 0
    sentinel_address: Annotated[
        str,
        _about(
            "Address that this node advertises for sentinel_port.",
            allowed="HOST:PORT, or [IPv6]:PORT",
            default="<host of client_address>:<sentinel_port>",
        ),
    ] = ""
    redis_port_discovery: Annotated[
        bool,
        _about(
            "Answer SENTINEL and CLUSTER on the Redis port too. If false, that port appears as a "
            "standalone Redis, and only sentinel_port and redis_cluster_port answer them."
        ),
    ] = True
    follower_role: Annotated[
        Literal["master", "replica"],
        _about("Role that a follower reports in ROLE, HELLO and INFO. It accepts writes with both."),
    ] = "master"
    redis_cluster: Annotated[bool, _about("Answer the commands of Redis Cluster clients. Give all nodes the same.")] = (
        False
    )
    redis_cluster_port: Annotated[
        Port,
        _about(
            "With redis_cluster, the port that cluster clients are given, which answers MOVED. 0: "
            "redis_port + 10000 if redis_port is below 10000, and else the system chooses."
        ),
    ] = 0
    redis_cluster_address: Annotated[
        str,
        _about(
            "Address that this node advertises for redis_cluster_port.",
            allowed="HOST:PORT, or [IPv6]:PORT",
            default="<host of client_address>:<redis_cluster_port>",
        ),
    ] = ""
    partitions: Annotated[
        int,
        _about(
            "Number of partitions, a power of two. Cluster-wide, and cannot be changed.",
            ge=ring.PARTITIONS_MIN,
            le=ring.PARTITIONS_MAX,
        ),
    ] = ring.PARTITIONS
    replication_factor: Annotated[
        int, _about("Replicas of each partition in this region.", ge=1, le=ring.REPLICAS_MAX)
    ] = ring.REPLICATION_FACTOR
    spread: Annotated[
        bool,
        _about(
            "Shard a region that has more data nodes than replicas, as redis_cluster does. Otherwise the "
            "further nodes are spares until `everwrite ring apply --spread`. Must be the same in a region."
        ),
    ] = False
    placement: Annotated[
        Literal["auto", "slots", "hash-tags", "whole-key"],
        _about(
            "How keys map to partitions. With auto, a new cluster uses slots if it has redis_cluster, "
            "and else hash tags. A new node adopts the rule of the cluster that it joins."
        ),
    ] = "auto"
    presets: Annotated[
        tuple[str, ...],
        _about(
            "Presets to apply to the cluster, each once. Give all nodes the same.",
            allowed="a list of names from `everwrite preset list`, each as NAME or NAME=PREFIX",
        ),
    ] = ()
    pinned_buckets: Annotated[
        tuple[str, ...],
        _about(
            "Key prefixes whose keys all share one replica set; part of the placement rule.",
            allowed="a list of at most 64 prefixes of 1 to 128 bytes",
        ),
    ] = ()
    pinned_databases: Annotated[
        tuple[Annotated[int, msgspec.Meta(ge=0, le=15)], ...],
        _about(
            "Redis databases whose keys all share one replica set; part of the placement rule.",
            allowed="a list of numbers from 0 to 15",
        ),
    ] = ()
    moves_at_once: Annotated[
        int,
        _about(
            "Partitions that move concurrently in a rebalance. Must be the same in a region.", ge=1, le=ring.MOVES_MAX
        ),
    ] = MOVES_AT_ONCE
    link_bytes_per_second: Annotated[
        int,
        _about(
            "Bandwidth limit to each node of another region, of which repairs use at most half; 0: no limit.",
            ge=0,
            le=1 << 40,
        ),
    ] = 0
    anti_entropy_seconds: Annotated[
        int, _about("Average interval between anti-entropy runs with each other replica.", ge=1, le=10**7)
    ] = 300
    fill_bytes_per_second: Annotated[
        int, _about("Bandwidth limit for bootstrap and anti-entropy, sent plus received.", ge=1 << 16, le=1 << 40)
    ] = 16 << 20
    weight: Weight = 1.0
    rack: Rack = ""
    roles: Roles = ("data",)
    join: Annotated[bool, _about("Start without partitions, until `everwrite ring apply --add` assigns some.")] = False
    auto_join: Annotated[bool, _about("With `join`: the node adds itself to the ring, once per data directory.")] = (
        False
    )
    join_cluster: Annotated[
        bool, _about("For an added region: a new node never founds a cluster with other new ones.")
    ] = False
    found_cluster: Annotated[
        bool, _about("A new node serves without reaching another region. Remove it after the first start.")
    ] = False
    max_clock_drift_ms: Annotated[
        int, _about("Peers whose clocks are further ahead than this are refused.", ge=1, le=3_600_000)
    ] = 500
    memtable_bytes: Annotated[
        int,
        _about(
            "Size at which a memtable is flushed. The default is at most 1/32 of memory.",
            default=str(256 << 20),
            ge=1 << 16,
            le=1 << 34,
        ),
    ] = _SHARES.memtable
    block_cache_bytes: Annotated[
        int,
        _about(
            "Limit of the block cache, which grows as blocks are read. Memory is the machine's, or the cgroup's limit.",
            default="1/8 of memory",
            ge=1 << 20,
            le=1 << 40,
        ),
    ] = _SHARES.block_cache
    cache_bytes: Annotated[
        int,
        _about(
            "Size of the read cache; 0 disables it, otherwise at least 256 KiB. The default is at most 1/32 of memory.",
            default=str(64 << 20),
            ge=0,
            le=1 << 40,
        ),
    ] = _SHARES.reply_cache
    index_bytes: Annotated[
        int,
        _about(
            "Limit on the memory of all search indexes. Beyond it, the largest is unloaded.",
            default="1/4 of memory",
            ge=1 << 20,
            le=1 << 42,
        ),
    ] = _SHARES.indexes
    cache_ttl_ms: Annotated[int, _about("Maximum age of a cached reply.", ge=1, le=86_400_000)] = 60_000
    cache_unwell_factor: Annotated[
        int, _about("Multiplier of that age while the region is not healthy.", ge=1, le=100)
    ] = 5
    idle_timeout_seconds: Annotated[
        int,
        _about(
            "Redis clients that are idle for longer are closed, unless blocked or subscribed; 0: never.",
            ge=0,
            le=(1 << 31) - 1,
        ),
    ] = 0
    client_timeout_ms: Annotated[
        int,
        _about(
            "Redis commands that have queued for longer are refused, unless `EW.DEADLINE` sets a time; 0: no limit.",
            ge=0,
            le=3_600_000,
        ),
    ] = 0
    notify_keyspace_events: Annotated[
        str,
        _about(
            "Which keyspace events are published, until `CONFIG SET` changes it. Give all nodes the same.",
            allowed="letters out of KEAg$lshzxetdmn",
        ),
    ] = ""
    pubsub_buffer_bytes: Annotated[
        int, _about("A subscriber with this much unsent output is closed; 0: no limit.", ge=0, le=1 << 40)
    ] = 32 << 20
    pubsub_soft_buffer_bytes: Annotated[
        int,
        _about(
            "A subscriber that stays above this for `pubsub_soft_buffer_seconds` is closed; 0: no limit.",
            ge=0,
            le=1 << 40,
        ),
    ] = 8 << 20
    pubsub_soft_buffer_seconds: Annotated[
        int, _about("How long a subscriber may stay above the soft limit.", ge=0, le=10**9)
    ] = 60
    tracking_table_max_keys: Annotated[
        int, _about("Keys that this node tracks for client-side caches; 0: no limit.", ge=0, le=1 << 40)
    ] = 1_000_000
    admit_all: Annotated[bool, _about("Disable the concurrency limit for HTTP, session and cross-region requests.")] = (
        False
    )
    mapped_reads: Annotated[bool, _about("Read table files with mmap. A device error then kills the process.")] = False
    log_keep_bytes: Annotated[
        Annotated[int, msgspec.Meta(ge=1 << 20, le=1 << 50)] | None,
        _about(
            "Size of the retained log, if the disk has room. By default, all that any peer lacks is "
            "retained, and 1 GiB once a change feed or a backup has read it.",
            default="what peers lack",
        ),
    ] = None
    log_keep_seconds: Annotated[int, _about("Age limit of the retained log; 0: no limit.", ge=0, le=10**9)] = 0
    scrub_bytes_per_second: Annotated[
        int, _about("Rate at which the background scrub reads files; 0: no scrub.", ge=0, le=1 << 40)
    ] = 8 << 20
    scrub_interval_seconds: Annotated[
        int, _about("Pause between two passes of the background scrub.", ge=1, le=10**9)
    ] = 6 * 3600

    def __post_init__(self) -> None:
        if not self.node:
            msgspec.structs.force_setattr(self, "node", f"{self.region}-0")


def cluster_port(config: NodeConfig) -> int:
    """The port for Redis Cluster clients; 0: the system chooses."""
    # Redis's offset for its cluster bus, which firewalls may already allow. Higher ports could be ephemeral ones.
    return config.redis_cluster_port or (config.redis_port + 10_000 if 0 < config.redis_port < 10_000 else 0)
