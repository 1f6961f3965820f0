// One key in every region, side by side, with the reason for its value.

import { request } from "./api.js";
import { preview, toUrl } from "./bytes.js";
import { facts, failure, h, pill } from "./dom.js";
import { author, duration, plural, time } from "./format.js";
import { isWide, pageContent } from "./pages.js";

const REDIS_TYPES = { map: "hash", sequence: "list", multi: "siblings" };

export const typeName = (type) => REDIS_TYPES[type] ?? type;

const keyQuery = (key, database) => `key=${toUrl(key)}${database ? `&database=${database}` : ""}`;

export const keyLink = (key, database = 0) => `#keys?${keyQuery(key, database)}`;

/** The key's `rules` as lines, and its state in all `regions`. */
export const fetchKey = (key, database = 0) => request(`v1/cluster/key?${keyQuery(key, database)}`);

/** The page of a key at a `cursor` that this `node` of this `region` has issued. Throws an Error. */
export async function fetchPage(key, database, { region, node, cursor }) {
  const query = `${keyQuery(key, database)}&${new URLSearchParams({ region, node, cursor })}`;
  const [found] = (await request(`v1/cluster/key?${query}`)).regions;
  if (!found.page) throw new Error(found.error ?? "The key has no such page.");
  return found.page;
}

export const fetchReplicas = async (key, database) => (await fetchKey(key, database)).regions;

const areRegional = (replicas) => new Set(replicas.map((replica) => replica.instance)).size > 1;

/** Whether the regions that answered show different values of the same key. */
export const differ = (replicas) =>
  !areRegional(replicas) && new Set(replicas.filter((r) => !r.error).map((r) => r.fingerprint)).size > 1;

/** A label for whether the regions agree. */
export function agreement(replicas) {
  if (areRegional(replicas)) return pill("idle", "regional");
  if (differ(replicas)) return pill("warn", "diverged");
  const silent = replicas.filter((replica) => replica.error && replica.stores).length;
  return silent ? pill("idle", `${plural(silent, "region")} unreachable`) : pill("good", "converged");
}

/** The value in a few characters. */
export function summary(replica, limit) {
  if (replica.size !== null) return plural(replica.size, replica.type === "map" ? "field" : "element");
  return replica.values.map((value) => preview(value, limit)).join(" | ") || "(none)";
}

export const elementList = (elements) => h("ul", { class: "elements" }, elements.map((parts) =>
  h("li", {}, parts.map((part) => h("code", {}, preview(part, 200))))));

export const absent = (text) => h("p", { class: "value absent" }, text);

export const shownValue = (shown) => h("pre", { class: "value" }, preview(shown));

/** `turned`: the `pages` that the user has opened after the first, and the `error` of the last attempt. */
function paged({ region, node, page: first }, turned) {
  const go = (text, cursor, style) => h("button", {
    class: style, disabled: !cursor, "data-action": "turn-page", "data-region": region, "data-node": node, "data-cursor": cursor,
  }, text);
  const page = turned?.pages.at(-1) ?? first;
  const back = h("button", { "data-action": "page-back", "data-region": region, disabled: page === first }, "Back");
  return [
    pageContent(page, go),
    turned?.error && failure(turned.error),
    (page !== first || page.next) && h("p", { class: "pager" }, back, go("Next", page.next), page.last && go("Last", page.last)),
  ];
}

function value(replica, turned) {
  if (replica.type === "none") return absent("No such key");
  if (replica.page) return paged(replica, turned);
  if (replica.size === null) return replica.values.map(shownValue);
  return absent("This user may not read the elements.");
}

/** The beginning of a replica's value, without buttons. */
export const firstPage = (replica) => (replica.page ? pageContent(replica.page, (text) => text) : value(replica));

/** Why one write beat a concurrent one under last-writer-wins. */
export function margin(winner, loser) {
  const seconds = (winner.at_ms - loser.at_ms) / 1000;
  return seconds > 0
    ? `The write in ${author(winner)} was ${duration(seconds)} later than the concurrent one in ${author(loser)}.`
    : `The writes in ${author(winner)} and ${author(loser)} fell in the same millisecond, so the logical clock and ` +
      "then the origin ID decided.";
}

function increments(rows) {
  return rows.toSorted((one, other) => author(one).localeCompare(author(other))).map((row) =>
    h("div", {}, `${row.amount.startsWith("-") ? "" : "+"}${row.amount} in ${author(row)}`));
}

function replicaCard(replica, turned) {
  const heading = h("h3", {}, replica.region, h("small", {}, replica.node));
  const card = (...content) => h("article", { class: "replica", "data-region": replica.region }, heading, content);
  if (replica.error) return card(absent(replica.error));
  const { written, lost, type } = replica;
  const name = type === "string" && replica.increments.length > 0 ? "counter" : typeName(type);
  return card(value(replica, turned), facts([
    ["Type", type !== "none" && name + (replica.size === null ? "" : `, ${summary(replica)}`)],
    ["Last write", written && `${author(written)}, ${time(written.at_ms, { precise: true })}`],
    ["Expires", replica.expires_at_ms && time(replica.expires_at_ms)],
    ["Increments", replica.increments.length > 0 && increments(replica.increments)],
    ["Policy", replica.policy !== "lww" && replica.policy],
    ["Rule", replica.rule.replace(/^lww/, "last writer wins").replace(/^\w+(?=:)/, typeName)],
    ["Last conflict", lost.length > 0 && `The write in ${author(lost[0])} at ${time(lost[0].at_ms)} lost.`],
  ]));
}

/** `turned`: see `paged`, by region. */
export const replicaCards = (replicas, turned) => {
  const pages = replicas.flatMap(({ region, page }) => [page, ...(turned.get(region)?.pages ?? [])]).filter(Boolean);
  return h("div", { class: pages.some(isWide) ? "replicas wide" : "replicas" },
    replicas.map((replica) => replicaCard(replica, turned.get(replica.region))));
};
