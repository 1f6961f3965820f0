// A page of a key's value. The node lays it out as facts, lines and a table, so nothing here knows a type.

import { fromJson, valueText } from "./bytes.js";
import { facts, h, table } from "./dom.js";
import { count, DASH, size, time } from "./format.js";

const NARROW_CHARACTERS_MAX = 32;

const text = (shown) => valueText(fromJson(shown));

/** A cell, which may be only the beginning of `bytes` bytes. */
const cell = (shown) => [
  h("code", {}, text(shown) || "(empty)"),
  shown.bytes !== undefined && h("small", {}, `\u2026 of ${size(shown.bytes)}`),
];

const pairs = (cells, leftOut) => [
  cells.filter((_, index) => index % 2 === 0).map((name, index) =>
    h("div", { class: "pair" }, h("span", {}, cell(name)), " ", cell(cells[2 * index + 1]))),
  leftOut > 0 && h("small", {}, `and ${count(leftOut / 2)} more`),
];

function rows(page, go) {
  const { columns, numbering, times, links } = page;
  const single = columns.length - 1;
  return table([numbering?.[0], ...columns, times?.[0]].filter(Boolean), page.rows.map((cells, index) => {
    const shown = page.has_pairs
      ? [...cells.slice(0, single).map(cell), pairs(cells.slice(single), page.cells_left_out[index])]
      : cells.map(cell);
    if (links[index]) shown[0] = go(shown[0], links[index], "inline");
    return [
      ...(numbering ? [h("span", { class: "index" }, count(numbering[1] + index))] : []),
      ...shown,
      ...(times ? [times[1][index] ? time(times[1][index]) : DASH] : []),
    ];
  }));
}

/** Whether a page would be cramped beside those of other regions. */
export function isWide(page) {
  const length = (cells) => cells.reduce((sum, each) => sum + fromJson(each).length + 2, 0);
  return page.has_pairs || page.times !== null ||
    [...page.rows, ...page.lines.map((line) => [line])].some((cells) => length(cells) > NARROW_CHARACTERS_MAX);
}

/** `go(text, cursor, style)` makes the button that opens another page. */
export const pageContent = (page, go) => h("div", { class: "value page" },
  page.facts.length > 0 && facts(page.facts.map(([name, value]) => [name, text(value)])),
  page.lines.length > 0 && h("pre", {}, page.lines.map(text).join("\n")),
  page.rows.length > 0 && rows(page, go),
  page.columns.length > 0 && page.rows.length === 0 && h("span", { class: "absent" }, "Nothing on this page"));
