// The workload: errors by code, hot keys, big keys, the slow log and stalls.

import { request } from "./api.js";
import { fromJson, label, preview } from "./bytes.js";
import { byId, empty, failure, h, onAction, render, table, toast } from "./dom.js";
import { count, duration, percent, rate, size, time } from "./format.js";
import { keyLink } from "./replicas.js";

const CHARACTERS_MAX = 200;

// Lists that the user may not see. Polling them would flood the ACL log.
const forbidden = new Set();

const wrapped = (text) => h("code", { class: "wrap" }, text);
const nodeName = (name) => name.split("/").at(-1);

const client = ({ address, name, user, node }) => h("div", {}, address === "forwarded:0" ? "a node" : address,
  h("small", { class: "wrap" }, [name, user && `user ${user}`, node && `at ${nodeName(node)}`].filter(Boolean).join(", ")));

function keyCell({ key, database }) {
  const name = wrapped(preview(key, CHARACTERS_MAX, label));
  return [h("a", { href: keyLink(fromJson(key), database) }, name), database > 0 && h("small", {}, `database ${database}`)];
}

function errors(nodes) {
  const rows = nodes.flatMap(({ node, vitals }) =>
    Object.entries(vitals?.errors ?? {}).map(([code, number]) => ({ node, vitals, code, number })));
  if (rows.length === 0) return empty("No client has received an error.");
  return table(["Code", "Node", ">Errors", ">Per second", ">Of the node's replies"],
    rows.toSorted((one, other) => other.number - one.number).map(({ node, vitals, code, number }) => [
      h("code", {}, code), node, count(number), rate(number / vitals.window_seconds),
      percent(number / Math.max(vitals.replies, number)),
    ]));
}

function hotKeys({ items }) {
  if (items.length === 0) return empty("No key stands out.");
  return table(["Key", "Served by", "Clients", ">Accesses/s"], items.map((item) => [
    keyCell(item), item.nodes.map(nodeName).join(", "), item.clients.map(client), rate(item.per_second),
  ]));
}

function bigKeys({ items, progress, started_at_ms: startedAt, errors: failed }) {
  const running = progress !== null;
  return [
    h("p", { class: "actions" }, h("button", { "data-action": "scan-big-keys", disabled: running }, "Scan keys"),
      running ? h("progress", { value: progress, "aria-label": "Keys scanned" })
        : h("small", {}, startedAt ? `Scanned at ${time(startedAt)}` : "Uses up to a tenth of each node's time.")),
    Object.entries(failed).map(([node, text]) => failure({ message: `${nodeName(node)}: ${text}` })),
    items.length > 0 && table(["Key", "Type", ">Size"], items.map((item) => [keyCell(item), item.type, size(item.bytes)])),
  ];
}

function slowLog({ items }) {
  if (items.length === 0) return empty("No command has exceeded slowlog-log-slower-than.");
  return table(["Time", "Node", ">Duration", "Command", "Client"], items.map((item) => {
    const command = item.command.map((word) => preview(word)).join(" ");
    return [
      time(item.at_ms), nodeName(item.node), duration(item.duration_seconds),
      wrapped(command.length > CHARACTERS_MAX ? `${command.slice(0, CHARACTERS_MAX)}\u2026` : command),
      client({ address: item.client, name: item.client_name, user: item.client_user, node: item.client_node }),
    ];
  }));
}

function stalls({ items }) {
  if (items.length === 0) return empty("No node has stalled.");
  return table(["Time", "Node", ">Duration", "During", "Cause"], items.map((item) => [
    time(item.at_ms), nodeName(item.node), duration(item.duration_seconds), wrapped(item.activity),
    [item.cause, h("small", {}, item.explanation)],
  ]));
}

async function load(name, draw) {
  if (forbidden.has(name)) return;
  const content = await request(`v1/cluster/${name}`).then(
    (found) => [
      found.missing.length > 0 && h("p", { class: "notice" }, `No data from ${found.missing.map(nodeName).join(", ")}`),
      draw(found),
    ],
    (error) => {
      if (error.status === 403) forbidden.add(name);
      return failure(error);
    });
  render(byId(name), content);
}

onAction("scan-big-keys", () => request("v1/cluster/big-keys", { method: "POST" })
  .then(() => load("big-keys", bigKeys), (error) => toast(error.message, "bad")));

export const workload = {
  open: () => forbidden.clear(),
  render: ({ cluster }) => render(byId("errors"), errors(cluster.nodes)),
  refresh: () => Promise.all([
    load("hot-keys", hotKeys), load("big-keys", bigKeys), load("slow-log", slowLog), load("stalls", stalls),
  ]),
};
