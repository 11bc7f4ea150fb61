/**
 * Learns through which endpoint the requests for a queue, topic or subscription need no forwarding.
 *
 * A node that forwards a request names the dispatcher by its id, and a ready node gives its own id
 * to a probe. Nothing here affects correctness, because every node serves every request.
 */

import { now } from "./time.js";

/** The number of queues, topics and subscriptions whose dispatcher is remembered. */
const RESOURCES_MAX = 1_024;
/** Each probe takes this many forwarded requests, so that a short-lived client makes none. */
const FORWARDS_PER_PROBE = 10;
/** The least time between two moves from a working endpoint, in case nodes name each other. */
const HOLD_MS = 10_000;
/** For this long, an endpoint that has failed or is shutting down is neither probed nor preferred. */
const AVOID_MS = 30_000;
/** After this long, an endpoint may be probed again, because its node may have been replaced. */
const IDENTITY_MS = 3_600_000;

export class Dispatchers {
  /** The dispatcher of each resource. The oldest comes first. */
  readonly #byResource = new Map<string, { node: string; heldUntil: number }>();
  /** The endpoints that were ready when they were probed and have not failed since, by node id. */
  readonly #endpoints = new Map<string, string>();
  readonly #probeDueAt: Map<string, number>;
  #forwardsSinceProbe = 0;

  constructor(urls: readonly string[]) {
    this.#probeDueAt = new Map(urls.length > 1 ? urls.map((url) => [url, now()]) : []);
  }

  /** Returns the endpoint of the dispatcher for a request, if it is known and working. */
  endpointFor(path: string): string | undefined {
    const known = this.#byResource.get(resourceOf(path));
    return known && this.#endpoints.get(known.node);
  }

  recordForward(path: string, dispatcher: string): void {
    const resource = resourceOf(path);
    const known = this.#byResource.get(resource);
    const isHeld = known && this.#endpoints.has(known.node) && now() < known.heldUntil;
    if (isHeld || known?.node === dispatcher) return;

    this.#byResource.delete(resource);
    if (this.#byResource.size >= RESOURCES_MAX) {
      const [oldest] = this.#byResource.keys();
      this.#byResource.delete(oldest as string);
    }
    this.#byResource.set(resource, { node: dispatcher, heldUntil: now() + HOLD_MS });
  }

  /** Counts a forwarded request, and returns an endpoint to probe in search of its target. */
  nextProbe(dispatcher: string): string | undefined {
    if (this.#endpoints.has(dispatcher)) return undefined;
    if (++this.#forwardsSinceProbe < FORWARDS_PER_PROBE) return undefined;

    // The longest wait comes first, so that a dead endpoint cannot take every turn.
    this.#forwardsSinceProbe = 0;
    const due = [...this.#probeDueAt].filter(([url]) => this.#isProbeDue(url));
    return due.sort(([, first], [, second]) => first - second)[0]?.[0];
  }

  /** Takes the result of a probe. An old broker gives no id, and a proxy may drop it. */
  recordIdentity(url: string, node: string | undefined): void {
    // The endpoint has failed while the probe was in flight.
    if (!this.#isProbeDue(url)) return;

    this.#forget(url, IDENTITY_MS);
    if (node) this.#endpoints.set(node, url);
  }

  /** A node never names itself, so an endpoint that names this dispatcher is another node. */
  checkIdentity(url: string, dispatcher: string): void {
    // Its next probe stays an hour after the last, because a load balancer would mislead again.
    if (this.#endpoints.get(dispatcher) === url) this.#endpoints.delete(dispatcher);
  }

  isIdentified(url: string): boolean {
    return [...this.#endpoints.values()].includes(url);
  }

  /** Stops preferring an endpoint, until a later probe finds it ready. */
  avoid(url: string): void {
    if (this.#probeDueAt.has(url)) this.#forget(url, AVOID_MS);
  }

  #isProbeDue(url: string): boolean {
    return (this.#probeDueAt.get(url) ?? Infinity) <= now();
  }

  #forget(url: string, nextProbeMs: number): void {
    for (const [node, endpoint] of this.#endpoints) {
      if (endpoint === url) this.#endpoints.delete(node);
    }
    this.#probeDueAt.set(url, now() + nextProbeMs);
  }
}

/** Returns what the paths of a queue's sends, receives and settlements have in common. */
function resourceOf(path: string): string {
  return path.slice(0, path.lastIndexOf("/"));
}
