// The overview: headline figures, the map, the plots and recent health events.

import { byId, empty, h, pill, render, table } from "./dom.js";
import {
  BEHIND_SECONDS, compact, count, DASH, distinct, duration, healthTone, percent, plural, regionState, size, time,
} from "./format.js";
import { isCut, refreshDemoKeys, renderLab } from "./lab.js";
import { drawMap } from "./map.js";
import { Plot } from "./plot.js";

const EVENTS_SHOWN = 8;

const throughput = new Plot(byId("throughput"), compact, 10);
const latency = new Plot(byId("latency"), duration, 0.0001);
const lag = new Plot(byId("lag"), duration, 0.2);

const tile = (name, value, note, tone = "") =>
  h("div", { class: `card tile ${tone}` }, h("span", {}, name), h("strong", {}, value), h("small", {}, note));

const worst = (items, field) =>
  items.filter((item) => item[field] !== null).toSorted((one, other) => other[field] - one[field])[0];

function tiles({ regions, nodes, links }, sample) {
  const tones = regions.map((region) => healthTone(regionState(region, nodes)));
  const healthy = tones.filter((tone) => tone === "good").length;
  const up = nodes.filter((node) => node.reachable).length;
  const [link, exposed] = [worst(links, "lag_seconds"), worst(regions, "rpo_seconds")];
  const late = (seconds) => (seconds >= BEHIND_SECONDS ? "warn" : "");
  const alone = regions.length === 1 ? "only one region" : "unknown";
  return [
    tile("Healthy regions", `${healthy} of ${regions.length}`, `${up} of ${plural(nodes.length, "node")} reachable`,
      tones.includes("bad") ? "bad" : healthy < regions.length ? "warn" : ""),
    tile("Commands/s", count(sample?.total), plural(nodes.reduce((sum, node) => sum + node.clients, 0), "client")),
    tile("Write latency, p99", duration(sample?.writes.p99), `reads ${duration(sample?.reads.p99)}`),
    tile("Worst replication lag", duration(link?.lag_seconds),
      !link ? alone : link.lag_seconds ? `${link.from} \u2192 ${link.to}` : "no changes waiting",
      late(link?.lag_seconds)),
    tile("Worst RPO", duration(exposed?.rpo_seconds),
      !exposed ? alone : exposed.rpo_seconds ? `at risk if ${exposed.region} is lost` : "no writes at risk",
      late(exposed?.rpo_seconds)),
  ];
}

function vitalTiles({
  nodes, problems, failing_checks: failing, backup_age_seconds: backupAge, expected_error_codes: expected,
}) {
  const all = nodes.filter((node) => node.vitals).map(({ node, vitals }) => ({
    node, ...vitals,
    disk: vitals.disk_capacity_bytes && 1 - vitals.disk_free_bytes / vitals.disk_capacity_bytes,
    memory: vitals.memory_bytes && vitals.memory_bytes / vitals.memory_limit_bytes,
  }));
  const codes = all.flatMap((each) => Object.entries(each.errors).map(([code, number]) => ({ code, number })))
    .filter(({ code }) => !expected.includes(code));
  const total = (items, field) => items.reduce((sum, item) => sum + item[field], 0);
  const [errors, disk, memory] = [total(codes, "number"), worst(all, "disk"), worst(all, "memory")];
  const tone = (check) => (failing.includes(check) ? "bad" : "");
  return [
    tile("Problems", count(problems.length), problems.length ? "listed below" : "all checks pass",
      problems.length ? "bad" : ""),
    tile("Errors, last minute", percent(errors / Math.max(total(all, "replies"), errors, 1)),
      errors ? h("a", { href: "#workload" }, `mostly ${worst(codes, "number").code}`) : "none", tone("errors")),
    tile("Least free disk", size(disk?.disk_free_bytes), disk && `${percent(1 - disk.disk)} at ${disk.node}`,
      tone("disk")),
    tile("Most memory", size(memory?.memory_bytes), memory && `${percent(memory.memory)} at ${memory.node}`,
      tone("memory")),
    tile("Backup age", duration(backupAge), backupAge === null ? "no backup recorded" : "of the last complete one",
      tone("backup")),
  ];
}

function events(list) {
  if (list.length === 0) return empty("No region has changed its state since this node started.");
  return table(["Time", "Region", "State", "Reason"], list.slice(-EVENTS_SHOWN).reverse().map((event) => [
    time(event.at_ms), event.region, pill(healthTone(event.after), event.after),
    h("span", { class: "wrap" }, distinct(event.reasons).join("; ") || DASH),
  ]));
}

const problem = ({ name, severity, cause, advice }) => h("p", { class: "notice" },
  name && pill(severity === "critical" ? "bad" : "warn", name), h("span", { class: "wrap" }, cause),
  advice ? h("strong", { class: "wrap" }, `Next: ${advice}`) : null);

const operations = (list) => table(["Operation", "Phase", ">Done", "Waits for", "Can be cancelled"], list.map((each) => [
  [h("code", {}, each.id), h("small", { class: "wrap" }, each.subject)], each.phase, `${each.done} of ${each.total}`,
  Object.entries(each.waiting_for).map(([node, doing]) => h("div", { class: "wrap" }, `${node}: ${doing}`)),
  h("span", { class: "wrap" }, each.final ? `no: ${each.final}` : "yes"),
]));

export const overview = {
  render(state) {
    const { cluster, history } = state;
    renderLab(state);
    render(byId("tiles"), tiles(cluster, history.latest), vitalTiles(cluster));
    const upgrade = cluster.upgrade?.notice;
    const notices = [...cluster.problem_details, ...(upgrade ? [{ cause: upgrade }] : [])];
    byId("problems").parentElement.hidden = notices.length === 0;
    render(byId("problems"), notices.map(problem));
    byId("operations").parentElement.hidden = cluster.operations.length === 0;
    render(byId("operations"), operations(cluster.operations));
    drawMap(byId("map"), cluster, history.latest?.rates, (one, other) => isCut(state.lab, one, other));
    const perRegion = (field) => cluster.regions.map(({ region }, index) =>
      ({ name: region, color: index % 8, value: (sample) => sample[field].get(region) }));
    throughput.draw(history.samples, perRegion("rates"));
    lag.draw(history.samples, perRegion("lags"));
    latency.draw(history.samples, ["writes", "reads"].flatMap((kind, index) => ["p99", "p50"].map((rank) =>
      ({ name: `${kind} ${rank}`, color: 3 + index, dashed: rank === "p50", value: (sample) => sample[kind][rank] }))));
    render(byId("events"), events(cluster.events));
  },
  refresh: refreshDemoKeys,
};
