// The picture of regions and the links between them, in SVG.

import { render, svg } from "./dom.js";
import { BEHIND_SECONDS, compact, duration, healthTone, linkState, regionState } from "./format.js";

const TONES = ["good", "warn", "bad"];
// With more regions, labels on healthy links would cover each other.
const LABELLED_REGIONS_MAX = 4;
const WITNESS = { width: 148, height: 48, room: 110 };

const clip = (text, length) => (text.length > length ? `${text.slice(0, length - 1)}\u2026` : text);

/** `number` points around an ellipse, stretched to fill a box from (0, 0) to (1, 1). */
function layout(number) {
  const start = -Math.PI / 2 - (number % 2 ? 0 : Math.PI / number);
  const angles = Array.from({ length: number }, (_, index) => start + (2 * Math.PI * index) / number);
  const stretch = (values) => {
    const [low, high] = [Math.min(...values), Math.max(...values)];
    return values.map((value) => (high - low < 1e-6 ? 0.5 : (value - low) / (high - low)));
  };
  const [xs, ys] = [stretch(angles.map(Math.cos)), stretch(angles.map(Math.sin))];
  return xs.map((x, index) => [x, ys[index]]);
}

function drawLink(links, [x1, y1], [x2, y2], { cut, flowing, labelled, along }) {
  const states = links.map((link) => linkState(link, cut));
  const [tone, state] = states.toSorted(([one], [other]) => TONES.indexOf(other) - TONES.indexOf(one))[0];
  const lags = links.map((link) => link.lag_seconds).filter((lag) => lag !== null);
  const lag = lags.length ? Math.max(...lags) : null;
  const via = links.find((link) => link.via)?.via;
  const parts = tone === "bad"
    ? [state, lag >= BEHIND_SECONDS && duration(lag)]
    : [duration(lag), labelled && via && `via ${via}`];
  const text = parts.filter(Boolean).join(" \u00b7 ");
  const [x, y, width] = [x1 + (x2 - x1) * along, y1 + (y2 - y1) * along, Math.max(64, text.length * 7 + 20)];
  const title = () => svg("title", {}, links.map((link, index) =>
    `${link.from} \u2192 ${link.to}: ${states[index][1]}, lag ${duration(link.lag_seconds)}`).join("\n"));
  const ends = { x1, y1, x2, y2 };
  return [
    svg("g", { class: `link ${tone} ${via ? "relayed" : ""}`, "data-link": `${links[0].from} ${links[0].to}` },
      title(), svg("line", ends), flowing && tone !== "bad" && !via && svg("line", { ...ends, class: "flow" })),
    (labelled || tone !== "good") && svg("g", { class: `link-label ${tone}` }, title(),
      svg("rect", { x: x - width / 2, y: y - 12, width, height: 24, rx: 12 }),
      svg("text", { x, y: y + 4, "text-anchor": "middle" }, text)),
  ];
}

function drawRegion(region, nodes, rate, [x, y], { width, height, color }) {
  const up = nodes.filter((node) => node.reachable).length;
  const row = (offset, name, value) => [
    svg("text", { class: "name", x: 12, y: offset }, name),
    svg("text", { class: "value", x: width - 12, y: offset, "text-anchor": "end" }, value),
  ];
  const rpo = `If ${region.region} were lost now, up to ${duration(region.rpo_seconds)} of its writes would be lost`;
  const health = regionState(region, nodes);
  const state = health + (region.drained_to ? ", drained" : "");
  const details = [`${region.region}: ${state}`, ...region.reasons, region.rpo_seconds !== null && rpo];
  return svg("g", {
    class: `region ${healthTone(health)}`,
    "data-region": region.region,
    transform: `translate(${x - width / 2} ${y - height / 2})`,
  },
  svg("title", {}, details.filter(Boolean).join("\n")),
  svg("rect", { width, height, rx: 10 }),
  svg("circle", { class: `c${color}`, cx: 17, cy: 19, r: 4.5 }),
  svg("text", { class: "title", x: 28, y: 24 }, clip(region.region, Math.floor((width - 34) / 8))),
  svg("text", { class: "state", x: 12, y: 43 }, state),
  height > 100
    ? [row(66, "Nodes", `${up} of ${nodes.length}`), row(84, width < 150 ? "Cmd/s" : "Commands/s", compact(rate)),
      row(102, "RPO", duration(region.rpo_seconds))]
    : row(61, "RPO", duration(region.rpo_seconds)));
}

/** The witness at `point`, and a line from each region's. It has no traffic or lag. */
function drawWitness(witness, [x, y], regions, points, isCut) {
  const failed = Object.entries(witness.unreachable_from ?? {});
  const lines = regions.map(({ region }, index) => {
    const isDown = isCut(region, witness.region) || failed.some(([node]) => node.startsWith(`${region}/`));
    return svg("g", { class: `link vote ${isDown ? "bad" : "idle"}`, "data-link": `${region} ${witness.region}` },
      svg("line", { x1: x, y1: y, x2: points[index][0], y2: points[index][1] }));
  });
  const details = [`${witness.region}: ${witness.state}`, ...failed.map(([node, cause]) => `${node}: ${cause}`)];
  const [width, height] = [WITNESS.width, WITNESS.height];
  return [lines, svg("g", {
    class: `region ${healthTone(witness.state)}`,
    "data-witness": witness.region,
    transform: `translate(${x - width / 2} ${y - height / 2})`,
  },
  svg("title", {}, details.join("\n")),
  svg("rect", { width, height, rx: height / 2 }),
  svg("text", { class: "title", x: width / 2, y: 20, "text-anchor": "middle" }, clip(witness.region, 14)),
  svg("text", { class: "state", x: width / 2, y: 37, "text-anchor": "middle" }, `witness, ${witness.state}`))];
}

/** Draws the cluster. `rateOf(region)`: its commands/s; `isCut(one, other)`: whether the lab has cut that link. */
export function drawMap(element, cluster, rateOf, isCut) {
  const number = cluster.regions.length;
  const width = Math.max(element.clientWidth, 280);
  const [narrow, crowded] = [width < 520, number > LABELLED_REGIONS_MAX];
  const card = { width: narrow ? (crowded ? 104 : 124) : crowded ? 132 : 168, height: crowded ? 72 : 114 };
  const height = number < 3 ? 190 : crowded ? 130 + number * 50 : 400;
  const spread = Math.min(width - card.width - 4, 640);
  const points = layout(number).map(([x, y]) =>
    [width / 2 + (x - 0.5) * spread, card.height / 2 + 4 + y * (height - card.height - 8)]);
  const links = cluster.regions.flatMap((one, first) => cluster.regions.slice(first + 1).map((other, offset) => {
    const names = [one.region, other.region];
    const both = cluster.links.filter((link) => names.includes(link.from) && names.includes(link.to));
    const opposite = number > 3 && offset + 1 === number / 2;
    return drawLink(both, points[first], points[first + 1 + offset], {
      cut: isCut(...names),
      flowing: names.some((name) => rateOf(name) > 0),
      labelled: !crowded,
      // Links between opposite regions all cross in the centre.
      along: opposite ? 0.36 : 0.5,
    });
  }));
  const total = height + (cluster.witness ? WITNESS.room : 0);
  const [votes, witness] = cluster.witness
    ? drawWitness(cluster.witness, [width / 2, total - WITNESS.height / 2 - 4], cluster.regions, points, isCut) : [];
  const summary = cluster.regions.map((each) => `${each.region} is ${regionState(each, cluster.nodes)}`).join(", ");
  render(element, svg("svg", { viewBox: `0 0 ${width} ${total}`, height: total, role: "img", "aria-label": summary },
    svg("g", {}, links.map(([line]) => line), votes),
    svg("g", {}, cluster.regions.map((region, index) => drawRegion(
      region, cluster.nodes.filter((node) => node.region === region.region), rateOf(region.region), points[index],
      { ...card, color: index % 8 })), witness),
    svg("g", {}, links.map(([, label]) => label))));
}
