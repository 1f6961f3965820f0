// Routes between the views, and polls the node while the tab is visible.

import { request } from "./api.js";
import { conflicts } from "./conflicts.js";
import { byId, h, render } from "./dom.js";
import { time } from "./format.js";
import { fetchLatest } from "./history.js";
import { keys } from "./keys.js";
import { dashboardOf } from "./lab.js";
import { nodes } from "./nodes.js";
import { overview } from "./overview.js";
import { ownership } from "./ownership.js";
import { workload } from "./workload.js";

const POLL_MS = 1000;
const LATEST_POLL_MS = 2500;
// A view may have open(parameters), render(state) for new cluster status, and refresh(state) for its own requests.
// With `showsRates`, it needs `state.latest`.
const VIEWS = new Map(Object.entries({ overview, nodes, ownership, workload, keys, conflicts }));

// `lab` is undefined until the node has answered, and null outside a lab. `latest` has each node's newest sample.
const state = { cluster: null, lab: undefined, latest: {} };
let view = overview;

function draw() {
  if (state.cluster) view.render?.(state);
}

function route() {
  const [, wanted, query] = location.hash.match(/^#?([^?]*)\??(.*)$/s);
  const name = VIEWS.has(wanted) ? wanted : "overview";
  view = VIEWS.get(name);
  for (const each of VIEWS.keys()) byId(each).hidden = each !== name;
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.hash === `#${name}` ? "page" : null;
  // Not URLSearchParams, which would decode a binary key as UTF-8.
  view.open?.(new Map(query.split("&").map((pair) => pair.match(/^([^=]*)=?(.*)$/s).slice(1))));
  draw();
  view.refresh?.(state);
}

function showFailure(error) {
  const others = state.lab?.nodes.filter((node) => node.running && node.node !== state.cluster?.node) ?? [];
  render(byId("banner"), h("p", { class: "banner" }, error.message,
    state.cluster && ` This is the state at ${time(state.cluster.at_ms)}.`,
    error.status === 0 && others.map((node) => [" ", h("a", { href: dashboardOf(node) }, `Open ${node.node}`)])));
}

async function refreshLab() {
  if (state.lab === null) return;
  const lab = await request("v1/lab").catch(() => undefined);
  if (lab) state.lab = lab.active ? lab : null;
}

async function refreshCluster() {
  try {
    [state.cluster] = await Promise.all([request("v1/cluster"), refreshLab()]);
  } catch (error) {
    document.body.classList.add("stale");
    showFailure(error);
    return;
  }
  const { cluster, node } = state.cluster;
  document.title = `${cluster} \u00b7 Everwrite`;
  document.body.classList.remove("stale");
  render(byId("banner"));
  render(byId("identity"), h("b", {}, cluster), ` seen from ${node}`);
  draw();
}

async function refreshLatest() {
  if (view.showsRates) state.latest = await fetchLatest().catch(() => state.latest);
}

async function poll(work, periodMs = POLL_MS) {
  for (;;) {
    const pause = new Promise((resolve) => setTimeout(resolve, periodMs));
    if (!document.hidden) await Promise.resolve(work()).catch(reportError);
    await pause;
  }
}

addEventListener("hashchange", route);
addEventListener("resize", draw);
route();
poll(refreshCluster);
poll(refreshLatest, LATEST_POLL_MS);
poll(() => view.refresh?.(state));
