// Turns the cumulative counters of successive /v1/cluster responses into rates and percentiles.

export const WINDOW_MS_MAX = 300_000;
// Percentiles of one second of light traffic are mostly noise.
const PERCENTILE_SAMPLES = 5;

const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
const add = (one, other) => other.map((number, index) => number + (one[index] ?? 0));

/** The quantile of a histogram, interpolated within its bucket; null if it is empty. The last bucket is open. */
export function quantile(fraction, counts, bounds) {
  let rank = fraction * sum(counts);
  for (const [index, number] of counts.entries()) {
    if (number > 0 && rank <= number) {
      const low = bounds[index - 1] ?? 0;
      return low + ((bounds[index] ?? low) - low) * (rank / number);
    }
    rank -= number;
  }
  return null;
}

export class History {
  /** Oldest first: {at, rates and lags by region, nodeRates by REGION/NODE, reads and writes as {p50, p99}}. */
  samples = [];
  #previous = new Map();

  add(cluster) {
    const sample = { at: cluster.at_ms, rates: new Map(), nodeRates: new Map(), lags: new Map() };
    const counts = { reads: [], writes: [] };
    const first = this.#previous.size === 0;
    for (const node of cluster.nodes.filter((each) => each.reachable)) {
      const name = `${node.region}/${node.node}`;
      const before = this.#previous.get(name);
      this.#previous.set(name, node);
      const seconds = node.uptime_seconds - before?.uptime_seconds;
      const [reads, writes] = ["reads", "writes"].map((kind) => node[kind].map((n, at) => n - before?.[kind][at]));
      // A restart resets the counters.
      if (!(seconds > 0) || [...reads, ...writes].some((number) => number < 0)) continue;
      const rate = (sum(reads) + sum(writes)) / seconds;
      sample.nodeRates.set(name, rate);
      sample.rates.set(node.region, (sample.rates.get(node.region) ?? 0) + rate);
      counts.reads = add(counts.reads, reads);
      counts.writes = add(counts.writes, writes);
    }
    if (first || sample.rates.size === 0) return;
    for (const link of cluster.links.filter((each) => each.lag_seconds !== null)) {
      sample.lags.set(link.from, Math.max(sample.lags.get(link.from) ?? 0, link.lag_seconds));
    }
    this.samples = [...this.samples.filter((each) => each.at > sample.at - WINDOW_MS_MAX), sample];
    sample.counts = counts;
    for (const kind of ["reads", "writes"]) {
      const recent = this.samples.slice(-PERCENTILE_SAMPLES).map((each) => each.counts[kind]).reduce(add, []);
      const [p50, p99] = [0.5, 0.99].map((fraction) => quantile(fraction, recent, cluster.latency_bounds_seconds));
      sample[kind] = { p50, p99 };
    }
    sample.total = sum([...sample.rates.values()]);
  }

  get latest() {
    return this.samples.at(-1);
  }
}
