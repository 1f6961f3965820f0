// The conflict journal: the kept and the discarded write side by side, and restoring the discarded one.

import { request } from "./api.js";
import { fromJson, label, parse, preview, toUrl } from "./bytes.js";
import { byId, empty, facts, failure, h, onAction, pill, render, toast } from "./dom.js";
import { author, count, time } from "./format.js";
import {
  absent, agreement, elementList, fetchReplicas, firstPage, keyLink, margin, shownValue, summary, typeName,
} from "./replicas.js";

const LIMIT = 100;

let prefix = "";
let listed = null; // the newest conflicts, or an Error
let selected = null; // {id, conflict, replicas, error}

const isVoid = (rule) => ["lost", "doubtful", "rollback", "override"].includes(rule);
const isWholeKey = (rule) => rule === "replace" || isVoid(rule);

const lostValue = (conflict) =>
  conflict.type !== "string" ? `a ${typeName(conflict.type)}`
    : conflict.value_left_out ? "a large value"
      : conflict.loser.value ? `"${preview(conflict.loser.value, 40)}"` : "a delete";

function renderList() {
  if (listed === null) return;
  render(byId("conflict-list"), listed instanceof Error ? failure(listed) : [
    h("ul", { class: "list" }, listed.map((conflict) => h("li", {},
      h("a", { href: `#conflicts?id=${conflict.id}`, "aria-current": conflict.id === selected?.id && "true" },
        h("span", {}, keyName(conflict, 200)),
        h("small", {}, time(conflict.loser.at_ms), ` \u00b7 ${author(conflict.loser)} lost `, lostValue(conflict)))))),
    listed.length === 0 && empty("No conflicts. One appears when two regions write the same key concurrently."),
    listed.length === LIMIT && empty(`The newest ${LIMIT}. Filter by prefix to see others.`),
  ]);
}

const keyName = ({ name, database }, limit) =>
  [h("code", {}, preview(name, limit, label)), database > 0 && h("small", {}, `database ${database}`)];

function discarded({ type, rows, row_count: total, path, loser, value_left_out: leftOut }) {
  if (leftOut) return absent(`A ${typeName(type)} that was too large for the journal`);
  if (type === "string") return loser.value ? shownValue(loser.value) : absent("Deleted");
  return h("div", { class: "value" }, h("small", {}, path ? `JSON at ${path}` : `A ${typeName(type)}`), elementList(rows),
    total > rows.length && h("small", {}, `and ${count(total - rows.length)} more`));
}

/** The journal has only a winning string, or a winning scalar of a document. For others, `replica` stands in. */
function kept({ rule, type, winner }, replica) {
  const isAbbreviated = type === "json" && ["{...}", "[...]"].includes(winner.value?.text);
  const isKnown = winner.value && (rule === "lww" ? !isAbbreviated : winner.value.text !== "");
  if (isKnown) return shownValue(winner.value);
  if (replica && replica.type !== "none") {
    return [h("small", {}, `The ${typeName(replica.type)} as it is now in ${replica.region}`), firstPage(replica)];
  }
  if (isVoid(rule)) return absent("The new leader's history");
  const shown = { type: "A value of another type", expiry: "Expired", replace: "The newer replacement" };
  return absent(shown[rule] ?? (isAbbreviated ? "An object or array" : "Deleted, or too large to keep"));
}

function reason({ rule, winner, loser }) {
  if (rule === "lww") return `Last writer wins. ${margin(winner, loser)}`;
  if (rule === "replace") return "Two regions replaced the whole key concurrently, and the newer replacement won.";
  if (rule === "delete") return "The key was deleted concurrently, and its bucket has the policy delete-wins.";
  if (rule === "lost") return "The write was committed, but a replica lost it, and a new leader went on without it.";
  if (rule === "doubtful") return "The write may have been acknowledged before a replica lost data.";
  if (rule === "override") return "Another region rewrote the key concurrently, to remove a write that it had lost.";
  if (rule === "rollback") return "A deposed leader made the write, and it is not known to have been committed.";
  if (rule === "type") return "The key was written as two types concurrently, and the newer write decided its type.";
  return "A replica expired the key before it learned that the TTL had been extended.";
}

/** Why a conflict cannot be restored from here, or null. */
function obstacle(conflict) {
  const gone = conflict.type === "string" || isWholeKey(conflict.rule);
  if (gone && conflict.value_left_out) return "The discarded value was not kept.";
  return conflict.other_region ? "The key belongs to another region: restore it there." : null;
}

const side = (tone, title, write, ...content) => h("article", { class: `replica ${tone}` },
  h("h3", {}, pill(tone, title), author(write), h("small", {}, time(write.at_ms, { precise: true }))), content);

function renderDetail() {
  const { conflict, replicas, error } = selected ?? {};
  if (!conflict) {
    const waiting = selected ? "Loading\u2026" : "Select a conflict to compare the kept and the discarded write.";
    render(byId("conflict-detail"), error ? failure(error) : empty(waiting));
    return;
  }
  const blocked = obstacle(conflict);
  render(byId("conflict-detail"),
    h("h2", {}, h("a", { href: keyLink(fromJson(conflict.name), conflict.database) }, keyName(conflict))),
    h("p", {}, reason(conflict)),
    h("div", { class: "replicas" },
      side("good", "kept", conflict.winner, kept(conflict, replicas?.find((each) => !each.error))),
      side("bad", "discarded", conflict.loser, discarded(conflict),
        h("button", { class: "primary", "data-action": "restore", disabled: blocked !== null }, "Restore this write"),
        blocked && h("small", {}, blocked))),
    (replicas || error) && h("h3", {}, "Current value", replicas && agreement(replicas)),
    error && failure(error),
    replicas && facts(replicas.map((each) => [each.region, each.error ?? h("code", {}, summary(each, 200))])));
}

async function restore() {
  const { id, name } = selected.conflict;
  if (!confirm(`Replace the current value of "${preview(name, 200, label)}" in all regions?`)) return;
  try {
    const { restored } = await request(`v1/conflicts/${id}/restore`, { method: "POST" });
    toast(restored ? "Restored as a new write." : "The discarded value has expired, so nothing was changed.");
  } catch (error) {
    toast(`The restore failed: ${error.message}`, "bad");
  }
}

async function refreshList() {
  const asked = prefix;
  const path = `v1/conflicts?limit=${LIMIT}&prefix=${toUrl(parse(asked))}`;
  const found = await request(path).catch((error) => error);
  // New entries would move the one that the user is about to click.
  const frozen = Array.isArray(listed) && listed.length > 0 && byId("conflict-list").matches(":hover");
  if (asked === prefix && !frozen) listed = found;
  renderList();
}

async function refreshDetail() {
  const current = selected;
  if (!current) return;
  try {
    current.conflict ??= await request(`v1/conflicts/${encodeURIComponent(current.id)}`);
    renderDetail();
    const { name, database, other_region: isElsewhere } = current.conflict;
    current.replicas = isElsewhere ? null : await fetchReplicas(fromJson(name), database);
    current.error = null;
  } catch (error) {
    Object.assign(current, { error, replicas: null });
  }
  renderDetail();
}

byId("conflict-search").addEventListener("submit", (event) => {
  event.preventDefault();
  [prefix, listed] = [event.target.prefix.value, null];
  refreshList();
});
onAction("restore", restore);

export const conflicts = {
  open(parameters) {
    selected = /^[0-9a-f]+$/.test(parameters.get("id") ?? "") ? { id: parameters.get("id") } : null;
    renderList();
    renderDetail();
    if (selected) byId("conflict-detail").scrollIntoView({ block: "nearest" });
  },
  refresh: () => Promise.all([refreshList(), refreshDetail()]),
};
