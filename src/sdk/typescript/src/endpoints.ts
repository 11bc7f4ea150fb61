/** Chooses the endpoint of each request: its dispatcher's if possible, or else the current one. */

import { debuglog } from "node:util";
import { Dispatchers } from "./dispatchers.js";
import { now } from "./time.js";

/**
 * For this long, a failover passes over a node that has gone silent. Its idle connections have
 * expired by then, so no request is written to a connection that the node may have forgotten.
 */
const SILENT_MS = 30_000;

/** `console.info` would write to standard output, which belongs to the application. */
const log = debuglog("tertulia");

export class Endpoints {
  readonly urls: readonly string[];
  readonly dispatchers: Dispatchers;
  #current: string;
  /** The endpoint that the client was on before any failover that is still in progress. */
  #settled: string;
  readonly #silentUntil = new Map<string, number>();
  /** The endpoints whose last attempt got no response. */
  readonly #unreachable = new Set<string>();

  constructor(urls: readonly string[]) {
    this.urls = [...new Set(urls)];
    this.dispatchers = new Dispatchers(this.urls);
    this.#current = this.urls[Math.floor(Math.random() * this.urls.length)] as string;
    this.#settled = this.#current;
  }

  get current(): string {
    return this.#current;
  }

  choose(path: string): string {
    return this.dispatchers.endpointFor(path) ?? this.#current;
  }

  /** The endpoints to try. Silent ones are among them only if no other responds. */
  get usable(): readonly string[] {
    const urls = this.urls.filter((it) => (this.#silentUntil.get(it) ?? -Infinity) < now());
    return urls.every((it) => this.#unreachable.has(it)) ? this.urls : urls;
  }

  /**
   * Moves on to the next endpoint, unless a concurrent call has already left this one. A call may
   * have `tried` a dispatcher out of turn, which then comes last.
   */
  leave(failed: string, tried: readonly string[] = []): void {
    this.#stopPreferring(failed);
    if (this.#current !== failed) return;

    const { urls, usable } = this;
    const after = urls.indexOf(failed) + 1;
    const inTurn = [...urls.slice(after), ...urls.slice(0, after)];
    const candidates = inTurn.filter((it) => usable.includes(it));
    const untried = candidates.find((it) => it !== failed && !tried.includes(it));
    this.#current = untried ?? (candidates[0] as string);
  }

  leaveSilent(silent: string, responsive: string): void {
    // While requests go to a dispatcher, the current endpoint may have gone silent unnoticed.
    const isInUse = this.#current === silent || this.dispatchers.isIdentified(silent);
    this.#stopPreferring(silent);
    this.#silentUntil.set(silent, now() + SILENT_MS);
    if (!isInUse) return;

    this.#current = responsive;
    this.recordSuccess(responsive);
  }

  recordResponse(url: string): void {
    this.#silentUntil.delete(url);
    this.#unreachable.delete(url);
  }

  recordNoResponse(url: string): void {
    this.#unreachable.add(url);
  }

  /** Logs a failover once it has worked, however many calls and attempts it took. */
  recordSuccess(url: string): void {
    if (url !== this.#current || url === this.#settled) return;

    log("switched from %s to %s", this.#settled, url);
    this.#settled = url;
  }

  #stopPreferring(failed: string): void {
    // Its requests now go to the current endpoint, which is a failover too.
    if (failed !== this.#current && this.dispatchers.isIdentified(failed)) this.#settled = failed;
    this.dispatchers.avoid(failed);
  }
}
