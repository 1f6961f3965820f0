// The controls of `everwrite lab`, and the demo keys in each region.

import { request } from "./api.js";
import { parse } from "./bytes.js";
import { byId, h, onAction, pill, render, table, toast } from "./dom.js";
import { DASH } from "./format.js";
import { agreement, differ, fetchReplicas, keyLink, summary } from "./replicas.js";

// Starting a region waits until it is ready.
const ACTION_TIMEOUT_MS = 150_000;
// Regions differ for a moment after every write; only a difference that lasts is divergence.
const DIVERGED_POLLS = 3;

const pending = new Set();
const chosen = { link: null, region: null };
let shared = null;
let differingPolls = 0;
let everCut = false;

export const isCut = (lab, one, other) => Boolean(lab?.cut.some((ends) => ends.includes(one) && ends.includes(other)));

/** The dashboard of another node of the lab. */
export function dashboardOf(node) {
  const url = new URL(location.origin);
  Object.assign(url, { port: node.http_port, hash: location.hash });
  return url.href;
}

const running = (lab, region) => lab.nodes.filter((node) => node.region === region && node.running);

async function act({ command, targets }) {
  const names = targets ? targets.split(" ") : [];
  // Killing the region that serves this page ends the page too: continue at another region.
  const fallback = command === "kill" && names[0] === shared.cluster.region &&
    shared.lab.nodes.find((node) => node.running && node.region !== names[0]);
  pending.add(command);
  renderLab(shared);
  try {
    const body = JSON.stringify({ command, arguments: names });
    const answer = await request("v1/lab", { method: "POST", body, timeoutMs: ACTION_TIMEOUT_MS });
    shared.lab = answer;
    toast(answer.message);
    if (fallback) location.assign(dashboardOf(fallback));
  } catch (error) {
    if (fallback && error.status === 0) location.assign(dashboardOf(fallback));
    else toast(error.message, "bad");
  }
  pending.delete(command);
  renderLab(shared);
}

const button = (text, command, targets, { primary = false, disabled = false } = {}) => h("button", {
  class: primary && "primary",
  "data-action": "lab",
  "data-command": command,
  "data-targets": targets.join(" "),
  disabled: disabled || pending.has(command),
}, text);

const select = (name, title, options) => h("select", { name, "aria-label": title },
  options.map(([value, text]) => h("option", { value, selected: value === chosen[name] }, text)));

function hint(lab, down) {
  if (lab.load_error) return `The demo load is failing: ${lab.load_error}`;
  if (lab.cut.length) return "Both sides of the cut keep accepting writes, so their values diverge. Now heal it.";
  if (down) return "The other regions keep serving. Heal all starts the killed nodes, which then catch up.";
  if (!lab.load) return "Start the demo load: clients in every region then write the same keys.";
  if (!everCut) return "Every region is writing. Cut a link and watch the values below diverge.";
  const link = h("a", { href: "#conflicts" }, "Conflicts");
  return ["Counters and sets merge without loss. The strings that lost are under ", link, "."];
}

export function renderLab(state) {
  shared = state;
  const { lab } = state;
  byId("lab").hidden = !lab;
  if (!lab) return;
  const regions = [...new Set(lab.nodes.map((node) => node.region))];
  const pairs = regions.flatMap((one, index) => regions.slice(index + 1).map((other) => [one, other]));
  chosen.link ??= pairs[0].join(" ");
  chosen.region ??= regions.findLast((region) => region !== state.cluster.region);
  everCut ||= lab.cut.length > 0;
  const ends = chosen.link.split(" ");
  const down = lab.nodes.some((node) => !node.running) ||
    Object.keys(state.cluster.witness?.unreachable_from ?? {}).length > 0;
  const broken = down || lab.cut.length > 0;
  const last = regions.every((region) => region === chosen.region || running(lab, region).length === 0);
  render(byId("lab-controls"),
    h("p", { class: "hint" }, hint(lab, down)),
    h("div", { class: "controls" },
      select("link", "Link", pairs.map((pair) => [pair.join(" "), pair.join(" \u2194 ")])),
      isCut(lab, ...ends) ? button("Heal link", "heal", ends)
        : button("Cut link", "cut", ends, { primary: lab.load && !everCut && !broken }),
      select("region", "Region", regions.map((region) => [region, region])),
      running(lab, chosen.region).length ? button("Kill region", "kill", [chosen.region], { disabled: last })
        : button("Start region", "start", [chosen.region]),
      lab.load ? button("Stop demo load", "load", ["stop"])
        : button("Start demo load", "load", ["start"], { primary: !broken }),
      button("Heal all", "recover", [], { primary: broken, disabled: !broken })));
}

export async function refreshDemoKeys({ lab }) {
  if (!lab) return;
  // A user who may not read the demo keys sees the controls without them.
  const found = await Promise.all(lab.demo_keys.map((key) => fetchReplicas(parse(key)))).catch(() => null);
  if (found === null) {
    render(byId("lab-keys"));
    return;
  }
  differingPolls = found.some(differ) ? differingPolls + 1 : 0;
  const diverged = differingPolls >= DIVERGED_POLLS || (differingPolls > 0 && lab.cut.length > 0);
  const exists = (replica) => !replica.error && replica.type !== "none";
  const verdict = diverged ? pill("warn", "diverged")
    : differingPolls ? pill("idle", "replicating") : found.flat().some(exists) && agreement(found[0]);
  const cell = (replica, replicas) => h("span", { class: diverged && differ(replicas) && exists(replica) && "differs" },
    !exists(replica) ? DASH : replica.size ?? summary(replica, 16));
  render(byId("lab-keys"),
    h("h3", {}, "The same keys in each region", verdict),
    table(["Region", ...lab.demo_keys.map((key) => `>${key}`)], found[0].map(({ region }, row) => [
      region,
      ...found.map((replicas, column) =>
        h("a", { href: keyLink(parse(lab.demo_keys[column])) }, cell(replicas[row], replicas))),
    ])));
}

onAction("lab", act);
byId("lab").addEventListener("change", ({ target }) => {
  chosen[target.name] = target.value;
  renderLab(shared);
});
