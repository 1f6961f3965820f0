// The key browser: a prefix scan, and the selected key in every region.

import { request } from "./api.js";
import { fromJson, fromUrl, label, parse, toUrl } from "./bytes.js";
import { byId, empty, facts, failure, h, onAction, render } from "./dom.js";
import { agreement, fetchKey, fetchPage, keyLink, replicaCards } from "./replicas.js";

const PAGE = 50;
const LABEL_CHARACTERS_MAX = 200;
// The nodes read and hash all of a string for each comparison, so that of a large one is repeated less often.
const POLL_BYTES_PER_MS = 1024;

let listing = null; // {prefix, keys, cursor, error, loading}
let selected = null; // the key as it is in the URL
let database = 0; // of the selected key
let detail = {}; // of the selected key: {found, error, dueAt}, and by region the pages that were `turned`

const name = (key) => (key.length ? label(key) : "(the empty key)");

function renderList() {
  const { prefix, keys, cursor, error, loading } = listing;
  const item = (key) => h("li", {}, h("a", { href: keyLink(key), "aria-current": toUrl(key) === selected && !database && "true" },
    h("code", {}, name(key).slice(0, LABEL_CHARACTERS_MAX))));
  const nothing = !error && !loading && !cursor && keys.length === 0;
  render(byId("key-list"),
    h("ul", { class: "list" }, keys.map(item)),
    error && failure(error),
    loading && keys.length === 0 && empty("Loading\u2026"),
    nothing && empty(prefix.length ? "No key in this region has this prefix." : "This region has no keys."),
    prefix.length > 0 && (error || nothing) && empty(h("a", { href: keyLink(prefix) }, "Look it up in every region")),
    cursor && h("button", { "data-action": "more-keys", disabled: loading }, "Load more"));
}

async function loadPage() {
  const current = listing;
  Object.assign(current, { loading: true, error: null });
  renderList();
  try {
    const cursor = current.cursor ? `&cursor=${encodeURIComponent(current.cursor)}` : "";
    const page = await request(`v1/keys?prefix=${toUrl(current.prefix)}&limit=${PAGE}${cursor}`);
    current.keys.push(...page.items.map(fromJson));
    current.cursor = page.cursor;
  } catch (error) {
    current.error = error;
  }
  current.loading = false;
  renderList();
}

function search(prefix) {
  listing = { prefix, keys: [], cursor: null };
  return loadPage();
}

byId("key-search").addEventListener("submit", (event) => {
  event.preventDefault();
  const [text, number] = [parse(event.target.prefix.value), Number(event.target.database.value)];
  // HTTP lists only database 0.
  if (number) location.hash = keyLink(text, number);
  else search(text);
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
  const result = await fetchPage(fromUrl(selected), database, target).then((page) => [[...pages, page]], (error) => [pages, error]);
  if (current === detail) showPages(target.region, ...result);
});
// From memory, since a scan's cursor leads only forward.
onAction("page-back", ({ region }) => showPages(region, turnedIn(region).slice(0, -1)));

export const keys = {
  open(parameters) {
    const key = parameters.has("key") ? fromUrl(parameters.get("key")) : null;
    selected = key && toUrl(key);
    database = Number(parameters.get("database") ?? 0);
    detail = { turned: new Map(), dueAt: 0 };
    if (listing && key) renderList();
    else search(listing?.prefix ?? new Uint8Array());
    render(byId("key-detail"), empty(key ? "Loading\u2026" : "Select a key to compare it across regions."));
    if (key) byId("key-detail").scrollIntoView({ block: "nearest" });
  },
  async refresh() {
    const current = detail;
    if (selected === null || performance.now() < current.dueAt) return;
    Object.assign(current, await fetchKey(fromUrl(selected), database).then((found) => ({ found, error: null }), (error) => ({ error })));
    const sizes = current.found?.regions.flatMap(({ values = [] }) => values.map(({ bytes = 0 }) => bytes)) ?? [];
    current.dueAt = performance.now() + Math.max(0, ...sizes) / POLL_BYTES_PER_MS;
    if (current === detail) renderDetail();
  },
};
