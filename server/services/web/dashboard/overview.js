// The overview: headline figures, the map, problems, operations and the history.

import { byId, h, pill, render } from "./dom.js";
import { BEHIND_SECONDS, count, duration, healthTone, percent, plural, regionState, size } from "./format.js";
import { commandRate, history, valuesOf } from "./history.js";
import { isCut, refreshDemoKeys, renderLab } from "./lab.js";
import { drawMap } from "./map.js";
import { renderOperations } from "./operations.js";

const tile = (name, value, note, tone = "") =>
  h("div", { class: `card tile ${tone}` }, h("span", {}, name), h("strong", {}, value), h("small", {}, note));

const worst = (items, field) =>
  items.filter((item) => item[field] !== null).toSorted((one, other) => other[field] - one[field])[0];

function tiles({ regions, nodes, links }, latest) {
  const slowest = (figure) => valuesOf(latest, figure).toSorted((one, other) => other - one)[0];
  const tones = regions.map((region) => healthTone(regionState(region, nodes)));
  const healthy = tones.filter((tone) => tone === "good").length;
  const up = nodes.filter((node) => node.reachable).length;
  const [link, exposed] = [worst(links, "lag_seconds"), worst(regions, "rpo_seconds")];
  const late = (seconds) => (seconds >= BEHIND_SECONDS ? "warn" : "");
  const alone = regions.length === 1 ? "only one region" : "unknown";
  return [
    tile("Healthy regions", `${healthy} of ${regions.length}`, `${up} of ${plural(nodes.length, "node")} reachable`,
      tones.includes("bad") ? "bad" : healthy < regions.length ? "warn" : ""),
    tile("Commands/s", count(commandRate(latest)), plural(nodes.reduce((sum, node) => sum + node.clients, 0), "client")),
    tile("Write latency, p99", duration(slowest("write_p99_seconds")), `reads ${duration(slowest("read_p99_seconds"))}`),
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

const problem = ({ name, severity, cause, advice }) => h("p", { class: "notice" },
  name && pill(severity === "critical" ? "bad" : "warn", name), h("span", { class: "wrap" }, cause),
  advice ? h("strong", { class: "wrap" }, `Next: ${advice}`) : null);

export const overview = {
  showsRates: true,
  open: history.open,
  render(state) {
    const { cluster, latest } = state;
    renderLab(state);
    render(byId("tiles"), tiles(cluster, latest), vitalTiles(cluster));
    const upgrade = cluster.upgrade?.notice;
    const notices = [...cluster.problem_details, ...(upgrade ? [{ cause: upgrade }] : [])];
    byId("problems").parentElement.hidden = notices.length === 0;
    render(byId("problems"), notices.map(problem));
    byId("ordering").parentElement.hidden = !cluster.ordering?.length;
    render(byId("ordering"), (cluster.ordering ?? []).map((cause) => problem({ cause })));
    renderOperations(cluster.operations);
    drawMap(byId("map"), cluster, (region) => commandRate(latest, region), (one, other) => isCut(state.lab, one, other));
    history.render(state);
  },
  refresh: (state) => Promise.all([refreshDemoKeys(state), history.refresh()]),
};
