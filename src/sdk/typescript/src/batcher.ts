/**
 * Combines concurrent operations into batch requests, and retries them.
 *
 * There is no batching timer: operations accumulate only while all request slots are busy.
 */

import {
  createError,
  InvalidRequest,
  OutcomeUnknown,
  type TertuliaError,
  Unavailable,
} from "./errors.js";
import { Condition, now, sleep, startTimer, type Timer } from "./time.js";
import { Failure, hasTimeToRetry, type Request, Retrier, type Transport } from "./transport.js";

const REQUESTS_MAX = 4;
/** Leaves room for the enclosing JSON within 1 MiB, which is the limit of a settlement request. */
const BATCH_BYTES_MAX = 2 ** 20 - 4096;
/** Bounds the search for operations that can share a request. */
const SCAN_MAX = 1_000;

export interface Operation {
  /** The operation's entry in the request. */
  json: string;
  /** Operations of one group are sent one at a time, in order. */
  group?: string | undefined;
  /** Only operations with the same trace context share a request. */
  traceparent?: string | undefined;
  dedupId?: string | undefined;
}

/** The fields that the entries of all batch responses have in common. */
export interface Entry {
  status: string;
  code?: string;
  detail?: string;
  retryable?: boolean;
}

/** Builds the request for a batch. Its result has one element per operation, in the same order. */
export type Encoder<O, R> = (operations: O[]) => Request<(R | Failure)[]>;

/** Converts an entry that did not succeed. Unless `isDefinite`, it may have taken effect. */
export function entryFailure(entry: Entry, isDefinite: boolean): Failure {
  const { status, code = status, detail = `the broker reported the status ${status}` } = entry;
  const retryable = entry.retryable ?? (status === "unknown" || undefined);
  return new Failure(createError({ code, detail, retryable }), !isDefinite);
}

/** An operation and the caller that waits for it. */
export class Job<O extends Operation, R> {
  readonly result: Promise<R>;
  readonly bytes: number;
  isDone = false;
  isInFlight = false;
  /** Whether a completed attempt may have taken effect. */
  isAmbiguous = false;
  lastError: TertuliaError | undefined;
  readonly #timer: Timer;
  #resolve!: (value: R) => void;
  #reject!: (error: Error) => void;

  constructor(
    readonly operation: O,
    readonly deadline: number,
  ) {
    this.bytes = Buffer.byteLength(operation.json);
    this.result = new Promise((resolve, reject) => {
      this.#resolve = resolve;
      this.#reject = reject;
    });
    this.#timer = startTimer(deadline - now(), () => this.fail());
  }

  succeed(value: R): void {
    this.#finish();
    this.#resolve(value);
  }

  /** Rejects the caller with the last error, and prevents further attempts. */
  fail(): void {
    if (this.isDone) return;
    this.#finish();
    const detail = "the call timed out; check the cluster's health, or increase the timeout";
    const error = this.lastError ?? new Unavailable({ code: "timeout", detail, retryable: true });
    const isUnknown = this.isAmbiguous || this.isInFlight;
    this.#reject(isUnknown ? new OutcomeUnknown(error, this.operation.dedupId) : error);
  }

  #finish(): void {
    this.isDone = true;
    clearTimeout(this.#timer);
  }
}

/** The pending operations for one URL. */
export class Batcher<O extends Operation, R> {
  readonly #transport: Transport;
  readonly #encode: Encoder<O, R>;
  readonly #batchSizeMax: number;
  /** Jobs that can be sent, oldest first. Those that have timed out are dropped when reached. */
  readonly #ready = new Set<Job<O, R>>();
  /** Jobs of a rejected batch, each of which needs its own request. */
  readonly #isolated: Job<O, R>[] = [];
  /** For each group that has a job in progress, the jobs that wait behind it. */
  readonly #groups = new Map<string, Job<O, R>[]>();
  readonly #aborted = new AbortController();
  readonly #changed = new Condition();
  #requestCount = 0;
  #isScheduled = false;

  constructor(transport: Transport, encode: Encoder<O, R>, batchSizeMax: number) {
    this.#transport = transport;
    this.#encode = encode;
    this.#batchSizeMax = batchSizeMax;
  }

  get isIdle(): boolean {
    return this.#requestCount === 0 && !this.#isScheduled;
  }

  submit(operation: O, deadline: number): Job<O, R> {
    const job = new Job<O, R>(operation, deadline);
    const { group } = operation;
    const waiting = group === undefined ? undefined : this.#groups.get(group);
    if (waiting) {
      waiting.push(job);
      return job;
    }
    if (group !== undefined) this.#groups.set(group, []);
    this.#ready.add(job);
    // A microtask lets operations that were started together share the first request.
    if (!this.#isScheduled) {
      this.#isScheduled = true;
      queueMicrotask(() => {
        this.#isScheduled = false;
        this.#dispatch();
      });
    }
    return job;
  }

  /** Resolves when no operation is left. The deadlines of the jobs bound the wait. */
  flush(): Promise<void> {
    return this.#changed.wait(() => this.isIdle);
  }

  /** Aborts the remaining requests. Call it only when every job is done. */
  abort(): void {
    this.#aborted.abort();
  }

  #dispatch(): void {
    while (this.#requestCount < REQUESTS_MAX && this.#isolated.length + this.#ready.size > 0) {
      const batch = this.#isolated.length > 0 ? this.#isolated.splice(0, 1) : this.#takeBatch();
      this.#requestCount++;
      void this.#run(batch).finally(() => {
        this.#requestCount--;
        this.#dispatch();
      });
    }
    this.#changed.notify();
  }

  #takeBatch(): Job<O, R>[] {
    const batch: Job<O, R>[] = [];
    let bytes = 0;
    let scanned = 0;
    for (const job of this.#ready) {
      if (batch.length === this.#batchSizeMax || ++scanned > SCAN_MAX) break;
      if (batch[0] && job.operation.traceparent !== batch[0].operation.traceparent) continue;
      if (batch[0] && bytes + job.bytes > BATCH_BYTES_MAX) break;
      this.#ready.delete(job);
      batch.push(job);
      bytes += job.bytes;
    }
    return batch;
  }

  /** Sends a batch and retries its failed entries. The batch keeps its slot while it backs off. */
  async #run(batch: Job<O, R>[]): Promise<void> {
    const retrier = new Retrier(this.#transport);
    const { signal } = this.#aborted;
    let jobs = this.#dropDone(batch);
    while (jobs.length > 0) {
      const request = this.#encode(jobs.map((job) => job.operation));
      for (const job of jobs) job.isInFlight = true;
      const deadline = Math.max(...jobs.map((job) => job.deadline));
      const response = await retrier.attempt(request, deadline, signal);
      if (signal.aborted) return;
      // One invalid entry fails the whole request, so find it by sending each entry alone.
      if (jobs.length > 1 && response instanceof Failure && isInvalid(response)) {
        for (const job of jobs) {
          job.isInFlight = false;
          job.isAmbiguous ||= response.isAmbiguous;
        }
        this.#isolated.push(...jobs);
        return;
      }
      const failure = applyResponse(jobs, response);
      const delayMs = failure ? retrier.recordFailure(failure) : 0;
      for (const job of jobs) if (!hasTimeToRetry(delayMs, job.deadline)) job.fail();
      jobs = this.#dropDone(jobs);
      if (jobs.length === 0) return;
      this.#dispatch();
      await sleep(delayMs, signal);
      jobs = this.#dropDone(jobs);
    }
  }

  /** Returns the unfinished jobs, and lets the groups of the others advance. */
  #dropDone(jobs: Job<O, R>[]): Job<O, R>[] {
    for (const { isDone, operation } of jobs) {
      if (!isDone || operation.group === undefined) continue;
      const next = this.#groups.get(operation.group)?.shift();
      if (next) this.#ready.add(next);
      else this.#groups.delete(operation.group);
    }
    return jobs.filter((job) => !job.isDone);
  }
}

function isInvalid(failure: Failure): boolean {
  return failure.error instanceof InvalidRequest;
}

/** Finishes each job that has a final result. Returns a retryable failure, if there is one. */
function applyResponse<O extends Operation, R>(
  jobs: Job<O, R>[],
  response: (R | Failure)[] | Failure,
): Failure | undefined {
  let retryable: Failure | undefined;
  for (const [index, job] of jobs.entries()) {
    const result = response instanceof Failure ? response : (response[index] as R | Failure);
    job.isInFlight = false;
    if (result instanceof Failure) {
      job.isAmbiguous ||= result.isAmbiguous;
      job.lastError = result.error;
      if (result.error.retryable) retryable ??= result;
      else job.fail();
    } else {
      job.succeed(result);
    }
  }
  return retryable;
}
