// The ownership table: who writes each database and bucket.

import { request } from "./api.js";
import { byId, failure, h, pill, render, table } from "./dom.js";
import { DASH, count, size } from "./format.js";

// The node scans keys for each response.
const REFRESH_MS = 10_000;
const PREFIXES_SHOWN = 1;

let requestedAt = -Infinity;

function names(row) {
  if (row.prefixes.length === 0) return [`${row.partial ? "regional prefixes in " : ""}database ${row.database}`];
  const sorted = row.prefixes.toSorted((one, other) => one.length - other.length);
  const [shown, more] = [sorted.slice(0, PREFIXES_SHOWN), sorted.slice(PREFIXES_SHOWN)];
  const codes = (prefixes) => prefixes.flatMap((prefix) => [h("code", { class: "wrap" }, prefix), " "]);
  return [codes(shown), more.length > 0 && h("details", {}, h("summary", {}, `and ${count(more.length)} more`), codes(more))];
}

function cells(row) {
  const more = row.complete ? "" : "+";
  return [
    [...names(row), row.region && h("small", {}, `of ${row.region}`)],
    row.scope,
    [row.owner ?? "all regions", row.moving && pill("warn", "moving")],
    row.failover ?? DASH,
    row.policy,
    count(row.keys) + more,
    size(row.bytes) + more,
    [size(row.limit_bytes), row.eviction && h("small", {}, row.eviction)],
    [count(row.unreplicated_keys), row.fenced.length > 0 && h("small", {}, `awaiting ${row.fenced.join(", ")}`)],
  ];
}

const orderedCells = ({ name, region, pinned, failover }) =>
  [name, pinned ? "pinned" : "follows the use", region, failover, ...Array(5).fill(DASH)];

async function refresh() {
  if (performance.now() < requestedAt + REFRESH_MS) return;
  requestedAt = performance.now();
  const headings = ["Name", "Scope", "Home", "Failover", "Policy", ">Keys", ">Size", ">Limit", ">Unreplicated keys"];
  const homesFirst = (rows) => rows.toSorted((one, other) => (other.scope === "homed") - (one.scope === "homed"));
  const content = await Promise.all([request("v1/homes/ordered"), request("v1/ownership?grouped=true")]).then(
    ([ordered, rows]) => !rows.running && table(headings, [...ordered.map(orderedCells), ...homesFirst(rows).map(cells)]),
    failure);
  if (content) render(byId("owners"), content);
}

export const ownership = {
  open() {
    requestedAt = -Infinity;
  },
  refresh,
};
