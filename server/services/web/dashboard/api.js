// Requests to the node that served the page. The browser adds the credentials that the page was loaded with.

const TIMEOUT_MS = 15_000;

export class ApiError extends Error {
  /** `status` is 0 if the node did not answer. */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** The decoded JSON response, or null if it has no body. Throws ApiError. */
export async function request(path, { timeoutMs = TIMEOUT_MS, ...options } = {}) {
  // Relative to the page, for proxies that add a prefix. fetch rejects a base URL that holds credentials.
  const url = new URL(path, location.origin + location.pathname);
  let response, text;
  try {
    const headers = { "X-Everwrite-Dashboard": "1" }; // keeps its listings out of the slow log
    response = await fetch(url, { cache: "no-store", headers, signal: AbortSignal.timeout(timeoutMs), ...options });
    text = await response.text();
  } catch {
    throw new ApiError(0, "The node does not answer.");
  }
  let body = null;
  try {
    body = text ? JSON.parse(text) : null;
  } catch {
    throw new ApiError(response.status, `The response (HTTP ${response.status}) is not from an Everwrite node.`);
  }
  if (!response.ok) throw new ApiError(response.status, body?.error?.message ?? `HTTP ${response.status}`);
  return body;
}
