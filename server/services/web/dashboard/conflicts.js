// The conflict journal: the kept and the discarded write side by side, and restoring the discarded one.

import { request } from "./api.js";
import { fromJson, label, parse, preview, toUrl } from "./bytes.js";
import { byId, empty, facts, failure, h, onAction, pill, render, toast } from "./dom.js";
import { author, count, time } from "./format.js";
import {
  absent, agreement, elementList, fetchReplicas, keyLink, margin, shownValue, summary, typeName,
} from "./replicas.js";

const LIMIT = 100;
const ELEMENTS_SHOWN = 20;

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
        h("code", {}, preview(conflict.key, 200)),
        h("small", {}, time(conflict.loser.at_ms), ` \u00b7 ${author(conflict.loser)} lost `, lostValue(conflict)))))),
    listed.length === 0 && empty("No conflicts. One appears when two regions write the same key concurrently."),
    listed.length === LIMIT && empty(`The newest ${LIMIT}. Filter by prefix to see others.`),
  ]);
}

function discarded({ type, content, loser, value_left_out: leftOut }) {
  if (leftOut) return absent(`A ${typeName(type)} that was too large for the journal`);
  if (type === "string") return loser.value ? shownValue(loser.value) : absent("Deleted");
  const elements = content.slice(0, ELEMENTS_SHOWN).map((parts) => parts.filter((part) => part.text !== ""));
  return h("div", { class: "value" }, h("small", {}, `A ${typeName(type)}`), elementList(elements),
    content.length > ELEMENTS_SHOWN && h("small", {}, `and ${count(content.length - ELEMENTS_SHOWN)} more`));
}

function kept({ rule, winner }) {
  if (winner.value) return shownValue(winner.value);
  if (isVoid(rule)) return absent("The new leader's history");
  const shown = { type: "A value of another type", expiry: "Expired", replace: "The newer replacement" };
  return absent(shown[rule] ?? "Deleted, or too large to keep");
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
  if (conflict.key.text?.startsWith("\0ew.db\0")) return "HTTP serves only database 0: use everwrite conflicts restore.";
  if (conflict.expiry_ms || conflict.field_expiries_ms) return "The value has a TTL: use everwrite conflicts restore.";
  // Browsers remove these path segments, even when they are percent-encoded.
  const dots = [".", ".."].includes(conflict.key.text);
  return dots ? "A browser cannot address this key: use everwrite conflicts restore." : null;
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
    h("h2", {}, h("a", { href: keyLink(fromJson(conflict.key)) }, h("code", {}, preview(conflict.key)))),
    h("p", {}, reason(conflict)),
    h("div", { class: "replicas" },
      side("good", "kept", conflict.winner, kept(conflict)),
      side("bad", "discarded", conflict.loser, discarded(conflict),
        h("button", { class: "primary", "data-action": "restore", disabled: blocked !== null }, "Restore this write"),
        blocked && h("small", {}, blocked))),
    (replicas || error) && h("h3", {}, "Current value", replicas && agreement(replicas)),
    error && failure(error),
    replicas && facts(replicas.map((each) => [each.region, each.error ?? h("code", {}, summary(each, 200))])));
}

/** Writes the loser again, with the same requests as `everwrite conflicts restore`. */
async function restore() {
  const { conflict } = selected;
  const key = fromJson(conflict.key);
  if (!confirm(`Replace the current value of "${label(key).slice(0, 200)}" in all regions?`)) return;
  const [path, value] = [`v1/keys/${toUrl(key)}`, conflict.loser.value];
  try {
    const current = await request(`${path}/ttl`).catch((error) => (error.status === 404 ? {} : Promise.reject(error)));
    if (current.ttl_ms) throw new Error("the key has a TTL, so use everwrite conflicts restore.");
    if (conflict.type !== "string") {
      const body = JSON.stringify(conflict.content ?? []);
      const query = `type=${encodeURIComponent(conflict.type)}${isWholeKey(conflict.rule) ? "&replace=true" : ""}`;
      await request(`${path}?${query}`, { method: "PUT", body });
    } else {
      await request(path, value ? { method: "PUT", body: fromJson(value) } : { method: "DELETE" });
    }
    toast("Restored as a new write.");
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
    current.replicas = await fetchReplicas(fromJson(current.conflict.key));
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
