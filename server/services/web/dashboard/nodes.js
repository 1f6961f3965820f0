// Nodes, leaders and rebalancing by region, and every directed link.

import { byId, facts, h, pill, render, table } from "./dom.js";
import { count, DASH, distinct, duration, healthTone, linkState, plural, regionState, size } from "./format.js";
import { isCut } from "./lab.js";

function nodeState(node) {
  if (!node.reachable) return [pill("bad", node.refused ? "refused" : "unreachable"), h("small", { class: "wrap" }, node.error)];
  if (node.reasons.length) return [pill("warn", "not ready"), h("small", { class: "wrap" }, node.reasons.join("; "))];
  return node.leaving ? pill("warn", "leaving") : pill("good", "ready");
}

function role(node, ring) {
  if (!node.reachable) return DASH;
  if (!node.roles.includes("data")) return "API only";
  if (!ring?.leases_active) return "replica";
  if (!node.partitions_led) return "follower";
  return [h("b", {}, "leader"), node.partitions_led < ring.partitions && ` of ${count(node.partitions_led)}`];
}

function partitions({ partitions: held, partitions_filled: filled }) {
  if (filled === null || filled >= held) return count(held);
  return [h("progress", { value: filled, max: held }), ` ${count(filled)} of ${count(held)}`];
}

function scrub({ vitals, at_ms: now }) {
  if (!vitals) return DASH;
  const age = vitals.scrubbed_at_ms ? `${duration(Math.max(0, now - vitals.scrubbed_at_ms) / 1000)} ago` : "not yet";
  return [vitals.damage.length > 0 ? pill("bad", "damaged") : age, h("small", {}, plural(vitals.repaired_files, "repair"))];
}

function rebalancing(ring) {
  if (!ring?.change) return null;
  const { partitions_left: left, replicas_left: copies, moving, leaving } = ring.change;
  const replicas = ring.partitions * ring.replication_factor;
  return h("p", { class: "notice" }, h("b", {}, "Rebalancing"),
    h("progress", { value: replicas - copies, max: replicas, "aria-label": "Replicas in place" }),
    `${plural(left, "partition")} left, ${plural(copies, "replica")} to copy, ${count(moving)} moving now`,
    leaving.length > 0 && `; leaving: ${leaving.join(", ")}`);
}

function regionCard(region, nodes, latest) {
  const { ring } = region;
  const state = regionState(region, nodes);
  const about = ring && `${plural(ring.partitions, "partition")}, replication factor ${ring.replication_factor}, ` +
    `ring epoch ${ring.epoch}${ring.change ? "" : ", no rebalance in progress"}`;
  const warnings = [
    ...distinct(region.reasons),
    region.drained_to && `Drained to ${region.drained_to}`,
    ring?.partitions_without_leader && `${plural(ring.partitions_without_leader, "partition")} without a leader`,
  ];
  return h("section", { class: "card", "data-region": region.region },
    h("h2", {}, region.region, pill(healthTone(state), state), h("small", {}, about)),
    warnings.filter(Boolean).map((text) => h("p", { class: "notice" }, text)),
    rebalancing(ring),
    table(["Node", "State", "Role", ">Partitions", ">Keys", ">Disk", ">Memory", ">Last scrub", ">Clients",
      ">Commands/s", ">Uptime", ">Version"],
      nodes.map((node) => [
        [h("b", {}, node.node), h("small", {}, node.address)], nodeState(node), role(node, ring), partitions(node),
        count(node.keys),
        [size(node.disk_bytes), node.vitals && h("small", {}, `${size(node.vitals.disk_free_bytes)} free`)],
        [size(node.vitals?.memory_bytes), node.vitals && h("small", {}, `of ${size(node.vitals.memory_limit_bytes)}`)],
        scrub(node), count(node.clients), count(latest[`${node.region}/${node.node}`]?.commands_per_second),
        duration(node.uptime_seconds), node.version ?? DASH,
      ])));
}

function witnessCard({ region, address, state, votes, software, unreachable_from: unreachable }) {
  return h("section", { class: "card", "data-witness": region },
    h("h2", {}, region, pill(healthTone(state), state), h("small", {}, "witness: it stores no keys and serves no clients")),
    facts([
      ["Address", address], ["Version", software], ["Votes", votes ? "yes" : "not yet"],
      ...Object.entries(unreachable ?? {}).map(([node, cause]) => [`Unreachable from ${node}`, cause || "no connection"]),
    ]));
}

export const nodes = {
  showsRates: true,
  render({ cluster, latest, lab }) {
    render(byId("nodes"),
      cluster.regions.map((region) =>
        regionCard(region, cluster.nodes.filter((node) => node.region === region.region), latest)),
      cluster.witness && witnessCard(cluster.witness),
      cluster.links.length > 0 && h("section", { class: "card" }, h("h2", {}, "Links"),
        table(["From", "To", "State", "Route", ">Lag", ">Unacknowledged changes"], cluster.links.map((link) => [
          link.from, link.to, pill(...linkState(link, isCut(lab, link.from, link.to))),
          link.via ? `via ${link.via}` : "direct", duration(link.lag_seconds), count(link.lag_changes),
        ]))));
  },
};
