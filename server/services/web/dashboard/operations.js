// The unfinished long operations: their progress, and cancelling one.

import { request } from "./api.js";
import { byId, h, onAction, render, table, toast } from "./dom.js";
import { count } from "./format.js";

// Longer than a node waits for a cancellation.
const CANCEL_TIMEOUT_MS = 40_000;

const cancelling = new Set();
let listed = [];

const row = ({ id, subject, phase, done, total, waiting_for: waitingFor, final }) => [
  [h("code", { class: "wrap" }, id), h("small", { class: "wrap" }, subject)],
  phase,
  [h("progress", { value: done, max: total || 1, "aria-label": "Steps done" }), ` ${count(done)} of ${count(total)}`],
  Object.entries(waitingFor).map(([node, doing]) => h("div", { class: "wrap" }, `${node}: ${doing}`)),
  final ? h("small", { class: "wrap" }, `Cannot be cancelled: ${final}`)
    : h("button", { "data-action": "cancel-operation", "data-id": id, disabled: cancelling.has(id) },
      cancelling.has(id) ? "Cancelling\u2026" : "Cancel"),
];

export function renderOperations(operations) {
  listed = operations;
  byId("operations").parentElement.hidden = listed.length === 0;
  render(byId("operations"), table(["Operation", "Phase", "Progress", "Waits for", ">"], listed.map(row)));
}

onAction("cancel-operation", async ({ id }) => {
  if (!confirm(`Cancel ${id}? The cluster returns to its state before the operation; a transfer only stops.`)) return;
  cancelling.add(id);
  renderOperations(listed);
  try {
    await request("v1/operations/cancel", { method: "POST", body: JSON.stringify({ id }), timeoutMs: CANCEL_TIMEOUT_MS });
    toast(`Cancelled ${id}.`);
  } catch (error) {
    toast(error.message, "bad");
  }
  cancelling.delete(id);
  renderOperations(listed);
});
