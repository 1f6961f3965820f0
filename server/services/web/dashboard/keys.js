// The key browser: a prefix scan, and the selected key in every region.

import { request } from "./api.js";
import { fromJson, fromUrl, label, parse, toUrl } from "./bytes.js";
import { byId, empty, facts, failure, h, onAction, render } from "./dom.js";
import { agreement, fetchKey, fetchPage, keyLink, replicaCards } from "./replicas.js";

const PAGE = 50;
const LABEL_CHARACTERS_MAX = 200;
// The nodes read and hash all of a string for each comparison, so that of a large one is repeated less often.
const POLL_BYTES_PER_MS = 1024;

let listing = null; // {prefix, number, keys, cursor, error, loading}
let selected = null; // the key as it is in the URL
let database = 0; // of the selected key
let detail = {}; // of the selected key: {found, error, dueAt}, and by region the pages that were `turned`

const name = (key) => (key.length ? label(key) : "(the empty key)");

function renderList() {
  const { prefix, number, keys, cursor, error, loading } = listing;
  const item = (key) => h("li", {}, h("a", { href: keyLink(key, number), "aria-current": toUrl(key) === selected && number === database && "true" },
    h("code", {}, name(key).slice(0, LABEL_CHARACTERS_MAX))));
  const nothing = !error && !loading && !cursor && keys.length === 0;
  render(byId("key-list"),
    h("ul", { class: "list" }, keys.map(item)),
    error && failure(error),
    loading && keys.length === 0 && empty("Loading\u2026"),
    nothing && empty(prefix.length ? "No key in this region has this prefix." : `This region has no keys in database ${number}.`),
    prefix.length > 0 && (error || nothing) && empty(h("a", { href: keyLink(prefix, number) }, "Look it up in every region")),
    cursor && h("button", { "data-action": "more-keys", disabled: loading }, "Load more"));
}

async function loadPage() {
  const current = listing;
  Object.assign(current, { loading: true, error: null });
  renderList();
  try {
    const cursor = current.cursor ? `&cursor=${encodeURIComponent(current.cursor)}` : "";
    const page = await request(`v1/keys?prefix=${toUrl(current.prefix)}&database=${current.number}&limit=${PAGE}${cursor}`);
    current.keys.push(...page.items.map(fromJson));
    current.cursor = page.cursor;
  } catch (error) {
    current.error = error;
  }
  current.loading = false;
  renderList();
}

function search(prefix, number) {
  listing = { prefix, number, keys: [], cursor: null };
  return loadPage();
}

byId("key-search").addEventListener("submit", (event) => {
  event.preventDefault();
  search(parse(event.target.prefix.value), Number(event.target.database.value));
});
onAction("more-keys", loadPage);

function renderDetail() {
  const { found, error, turned } = detail;
  const heading = (...more) =>
    h("h2", {}, h("code", {}, name(fromUrl(selected))), database > 0 && h("small", {}, `database ${database}`), more);
  render(byId("key-detail"), error ? [heading(), failure(error)] : [
    heading(agreement(found.regions)), facts(found.rules.map((line) => line.split(/: (.*)/s))),
    replicaCards(found.regions, turned),
  ]);
}

function showPages(region, pages, error) {
  detail.turned.set(region, { pages, error });
  renderDetail();
  document.querySelector(`#key-detail [data-region="${CSS.escape(region)}"] .value`)?.scrollTo(0, 0);
}

const turnedIn = (region) => detail.turned.get(region)?.pages ?? [];

onAction("turn-page", async (target) => {
  const [current, pages] = [detail, turnedIn(target.region)];
  const result = await fetchPage(fromUrl(selected), database, target)
    .then((page) => [[...pages, { ...page, target }]], (error) => [pages, error]);
  if (current === detail) showPages(target.region, ...result);
});
// From memory, since a scan's cursor leads only forward.
onAction("page-back", ({ region }) => showPages(region, turnedIn(region).slice(0, -1)));

/** Reads the open page again in each region whose value has changed. If that page is gone, the first one shows. */
async function followChanges(current, before) {
  for (const [region, { pages }] of [...current.turned]) {
    const [old, now] = [before, current.found].map((found) => found?.regions.find((each) => each.region === region));
    if (pages.length === 0 || old?.fingerprint === now?.fingerprint) continue;
    const { target } = pages.at(-1);
    const page = await fetchPage(fromUrl(selected), database, target).catch(() => null);
    const isThere = page && page.rows.length + page.lines.filter((line) => fromJson(line).length).length > 0;
    if (current.turned.get(region).pages === pages) current.turned.set(region, { pages: isThere ? [{ ...page, target }] : [] });
  }
}

export const keys = {
  open(parameters) {
    const key = parameters.has("key") ? fromUrl(parameters.get("key")) : null;
    selected = key && toUrl(key);
    database = Number(parameters.get("database") ?? 0);
    detail = { turned: new Map(), dueAt: 0 };
    if (listing && key) renderList();
    else search(listing?.prefix ?? new Uint8Array(), listing?.number ?? database);
    byId("key-search").database.value = listing.number;
    render(byId("key-detail"), empty(key ? "Loading\u2026" : "Select a key to compare it across regions."));
    if (key) byId("key-detail").scrollIntoView({ block: "nearest" });
  },
  async refresh() {
    const current = detail;
    if (selected === null || performance.now() < current.dueAt) return;
    const before = current.found;
    Object.assign(current, await fetchKey(fromUrl(selected), database).then((found) => ({ found, error: null }), (error) => ({ error })));
    if (current === detail) await followChanges(current, before);
    const sizes = current.found?.regions.flatMap(({ values = [] }) => values.map(({ bytes = 0 }) => bytes)) ?? [];
    current.dueAt = performance.now() + Math.max(0, ...sizes) / POLL_BYTES_PER_MS;
    if (current === detail) renderDetail();
  },
};
