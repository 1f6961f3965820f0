"""Tracks whether a new store has received the data that the cluster had before it. Until then its node is not ready.

A node that joins a region is done when the ring has given it its partitions. Any other new store is done when it has
applied what its neighbours and each other region had at first contact. The file `bootstrap` keeps that across restarts
(docs/internals/formats/ring.md). The logs of a region that has rebalanced skip the partitions that their authors have
handed off, so a new store also waits for a survey, which fetches these.

A new store has to reach one other region, or a bootstrapped neighbour, unless it is told to found a cluster. It does
not wait for further regions that it has never reached. A region that fails during the copy is waited for only if no
bootstrapped node can replace it as the source.
"""

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from everwrite.api.database import Database
from everwrite.crdt.clock import merge
from everwrite.errors import StorageError
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.placement.plan import left_to_move
from everwrite.server.common.placement.ring import Ring
from everwrite.server.control.region_health.catch_up import STUCK_SECONDS
from everwrite.server.control.region_health.health import Health
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.reports import has_run
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.replicator.repair.bootstrap import Filling

__all__ = ["InitialSync"]

logger = logging.getLogger("everwrite.health")

# First contact with an empty region leaves a node one round trip behind, which must not take it out of service.
GRACE_SECONDS: Final = 1.0
# A survey needs every data node of the cluster. One that is down must not keep a new node out of service.
SURVEY_PATIENCE_SECONDS: Final = 120.0
UNREACHED: Final = "the node is bootstrapping: it has not reached its cluster (found_cluster starts a new one)"


class _Progress(msgspec.Struct, frozen=True):
    """The file's content. `regions`: for each region that was reached, whether its data has arrived.

    `added`: the store began empty in a region that was added to a cluster. `local`: its own region's data has arrived.
    `served`: it has been ready with keys, as after a restore.
    """

    done: bool = False
    regions: dict[str, bool] = {}
    added: bool = False
    local: bool = False
    served: bool = False


class InitialSync:
    """The bootstrap state of one node. Create it before replication starts, which makes a new store a used one.

    `joins` and `founds`: the settings `join` and `found_cluster`. `awaits_cluster()`: the node started empty with
    `join_cluster`, and lacks the cluster's settings. `has_copied_region(now)`: see `Rejoin.has_copied`.
    `has_erased_keys()`: a restored store has yet to apply the cluster's erasures. A store that was
    `rolled_back` bootstraps like a restored one. Raises what `storage` raises.
    """

    def __init__(
        self,
        store: Database,
        membership: Membership,
        health: Health,
        storage: RingFile,
        surveyor: Filling,
        *,
        joins: bool,
        founds: bool,
        rolled_back: bool = False,
        awaits_cluster: Callable[[], bool] = lambda: False,
        has_copied_region: Callable[[float], bool] = lambda _now: True,
        has_erased_keys: Callable[[], bool] = lambda: False,
    ) -> None:
        self._store = store
        self._membership = membership
        self._health = health
        self._storage = storage
        self._surveyor = surveyor
        self._joins, self._founds = joins, founds
        self._awaits_cluster = awaits_cluster
        self._has_copied_region = has_copied_region
        self._has_erased_keys = has_erased_keys
        # `join` stays set after a node has joined, so a member with an emptied directory has it too.
        self._is_newcomer = False
        if has_run(store):
            saved = storage.load()
            self._progress = _Progress(done=True) if saved is None else msgspec.msgpack.decode(saved, type=_Progress)
            if rolled_back:
                self._save(_Progress(added=self._progress.added, served=self._progress.done or self._progress.served))
        else:
            self._progress = _Progress(added=awaits_cluster())
            storage.save(msgspec.msgpack.encode(self._progress))
        # By region: the applied vector of each of its nodes at first contact.
        self._targets: dict[str, dict[int, Mapping[int, int]]] = {}
        # By region: the missing positions, and since when nobody has been bringing them.
        self._stalls: dict[str, tuple[dict[int, int], float]] = {}
        # By region: the partitions that its survey has left, and since when.
        self._surveys: dict[str, tuple[int | None, float]] = {}
        self._behind_since: float | None = None
        self._was_ready = False
        self._gains: tuple[Ring | None, bool] = None, False

    @property
    def done(self) -> bool:
        """Whether the bootstrap has ended for good."""
        return self._progress.done

    def reasons(self, now: float) -> list[str]:
        """Why the node is still bootstrapping at `now` (monotonic seconds); empty when it is not."""
        own = self._membership.identity.region
        if not self._membership.stores:
            self._is_newcomer = True
            return [f"region {own} is bootstrapping"] if self._health.is_bootstrapping(own) else []
        if self._progress.done or self._membership.ring is None:
            return []
        if self._joins and self._gains_partitions(self._membership.ring):
            self._is_newcomer = True
            return ["the node is bootstrapping: it is receiving its partitions"]
        if self._is_newcomer:
            self._save(_Progress(done=True))
            return []
        if not self._progress.local and self._has_copied_region(now):
            self._save(replace(self._progress, local=True))
        return self._follow_regions(now)

    def lacks_data(self, now: float) -> bool:
        """Whether no command may run on the store. A newcomer gets those of a partition only once it has filled it."""
        if self._membership.ring is None:
            return not self._progress.done
        return bool(self.reasons(now)) and not self._is_newcomer

    def is_copying(self, now: float) -> bool:
        """Whether the node lacks its ring, or has lacked another region's data long enough to steer clients away."""
        if self._membership.ring is None:
            return True
        if self.reasons(now) and (self._progress.added or self._needs_contact()):
            return True
        return self._behind_since is not None and now - self._behind_since >= GRACE_SECONDS

    def _far_peers(self) -> list[Peer]:
        ignored = {self._membership.identity.region, *self._membership.left_out}
        return [peer for peer in self._membership.peers if peer.region not in ignored]

    def _needs_contact(self) -> bool:
        """Whether other regions may have data, so that the node must not serve before it has a source for it."""
        if self._was_ready or self._is_newcomer or self._progress.served:
            return False
        return self._progress.added or (not self._founds and bool(self._far_peers()))

    def _gains_partitions(self, ring: Ring) -> bool:
        if ring is not self._gains[0]:
            node = self._membership.identity.node
            self._gains = ring, any(node in move.gains for move in left_to_move(ring))
        return self._gains[1]

    def _follow_regions(self, now: float) -> list[str]:
        membership, far = self._membership, self._far_peers()
        # Without the settings, a region that has answered may be as new and empty as this one.
        if self._awaits_cluster():
            return [UNREACHED]
        ignored = {membership.identity.region, *membership.left_out}
        for peer in far:
            if peer.origin is not None:
                self._targets.setdefault(peer.region, {}).setdefault(peer.origin, dict(peer.acked))
        regions = {
            region: self._progress.regions.get(region, False)
            or (self._has_arrived(now, region) and self._is_surveyed(now, region))
            for region in sorted({*self._progress.regions, *self._targets} - ignored)
        }
        is_last_region = membership.left_out and not far
        if self._needs_contact() and not (regions or is_last_region or self._has_bootstrapped_peer(now)):
            return [UNREACHED]
        behind = [region for region, arrived in regions.items() if not arrived]
        dialled = {p.region for p in far if p.last_error is None and (not p.idle or p.redial_at is not None)}
        unanswered = [] if self._was_ready else sorted(dialled - regions.keys())
        if behind:
            self._behind_since = now if self._behind_since is None else self._behind_since
            self._save(replace(self._progress, regions=regions))
            if self._was_ready and now - self._behind_since < GRACE_SECONDS:
                return []
            return [f"the node is bootstrapping: it is copying the data of {', '.join(behind)}"]
        self._behind_since = None
        if unanswered:
            return [f"the node is bootstrapping: it is connecting to {', '.join(unanswered)}"]
        if not self._progress.local:
            self._save(replace(self._progress, regions=regions))
            return ["the node is bootstrapping: it is copying the data of its region"]
        if not self._was_ready and self._has_erased_keys():
            return ["the node is bootstrapping: it is removing erased keys"]
        self._was_ready = True
        # A region that has taken writes is in service: a newcomer must not be able to take it out.
        in_service = self._store.user_changes > 0 and not self._is_catching_up(now)
        done = in_service or (bool(regions) and {peer.region for peer in far} <= regions.keys())
        served = self._progress.served or (not self._store.user_changes and self._store.key_count() > 0)
        self._save(replace(self._progress, done=done, regions=regions, served=served))
        return []

    def _has_bootstrapped_peer(self, now: float) -> bool:
        """Whether another data node of this region has finished, so that the region can serve without the others."""
        own = self._membership.identity
        reports = self._health.fresh(now, own.region)
        return any(each.stores and not each.bootstrapping for each in reports if each.node != own.node)

    def _has_other_source(self, now: float) -> bool:
        """Whether a bootstrapped node is up that has passed on what it has of a failed region."""
        # With residency rules, the failed region may have keys that no third region stores.
        copied = [] if self._membership.residency.active else [k for k, done in self._progress.regions.items() if done]
        reports = (each for region in copied for each in self._health.fresh(now, region))
        return self._has_bootstrapped_peer(now) or any(each.stores and not each.bootstrapping for each in reports)

    def _has_arrived(self, now: float, region: str) -> bool:
        targets = self._targets.get(region, {})  # none if it was reached before a restart, and not since
        applied = self._store.applied
        missing = {
            origin: applied.get(origin, 0)
            for origin, timestamp in merge(*targets.values()).items()
            if applied.get(origin, 0) < timestamp and origin != self._store.origin
        }
        if targets and not missing:
            return True
        # Updates of a dead origin arrive by anti-entropy (`Arrears`), which does not advance the applied vector.
        before, since = self._stalls.get(region, ({}, now))
        has_source = bool(targets) if self._health.fresh(now, region) else self._has_other_source(now)
        # A new cluster's region that was serving has nothing to wait for from one that failed after its hello.
        has_source |= self._was_ready and not (self._progress.added or self._store.user_changes)
        has_source |= self._progress.served
        if missing != before or not has_source or self._is_catching_up(now):
            since = now
        self._stalls[region] = missing, since
        return now - since >= STUCK_SECONDS

    def _is_surveyed(self, now: float, region: str) -> bool:
        """Whether the data is here that the region's logs no longer carry. Starts the survey that fetches it."""
        ring = self._membership.ring_of(region)
        filtered = self._membership.residency.own.surveys and self._membership.stores
        if ring is None or not (filtered or (ring.sharded and ring.epoch > 1)):
            return True
        if region not in self._surveys:
            self._surveyor.request_survey()
            self._surveys[region] = None, now
        left = self._surveyor.survey_left()
        if left != self._surveys[region][0]:
            self._surveys[region] = left, now
        if left is not None and now - self._surveys[region][1] >= SURVEY_PATIENCE_SECONDS:
            logger.warning(
                "the node may lack older keys of region %s until all data nodes are reachable and no ring is changing "
                "[event=survey_stalled]", region,
            )  # fmt: skip
            return True
        return left is None

    def _is_catching_up(self, now: float) -> bool:
        """Whether a node of this region, such as its gateway, is still fetching data."""
        links = [peer.receiver for peer in self._membership.peers if peer.receiver is not None]
        reports = self._health.fresh(now, self._membership.identity.region)
        return any(link.resyncing for link in links) or any(each.lacks for each in reports)

    def _save(self, progress: _Progress) -> None:
        if progress == self._progress:
            return
        self._progress = progress
        # On a full disk the older state stays, which at worst repeats the wait after a restart.
        with suppress(StorageError):
            self._storage.save(msgspec.msgpack.encode(progress))
        if progress.done:
            logger.info("the node has finished bootstrapping [event=bootstrapped]")
