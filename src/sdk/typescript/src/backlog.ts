/** Decides which jobs share a request, and keeps the jobs of each group in order. */

import type { Job } from "./batcher.js";

const BATCH_BYTES_MAX = 2 ** 20;

interface Group {
  /** The jobs that have not been taken, oldest first. */
  queued: Job[];
  /** How many jobs have been taken, and are neither finished nor put back. */
  taken: number;
}

/** The jobs of one request, while it is being filled. */
class Batch {
  readonly jobs: Job[] = [];
  #sizeMax: number;
  #bytes = 0;

  constructor(sizeMax: number) {
    this.#sizeMax = sizeMax;
  }

  /** Adds the job if there is one and it fits. The first one always does. */
  tryAdd(job: Job | undefined): boolean {
    if (!job) return false;

    const sizeMax = Math.min(this.#sizeMax, job.batchSizeMax);
    const bytes = this.#bytes + job.bytes;
    const fits = this.jobs.length < sizeMax && bytes <= BATCH_BYTES_MAX;
    if (!fits && this.jobs.length > 0) return false;

    this.jobs.push(job);
    this.#sizeMax = sizeMax;
    this.#bytes = bytes;
    return true;
  }
}

/**
 * The jobs that wait for a request.
 *
 * A batch can hold many consecutive jobs of a group. The rest of the group waits until all of
 * those are finished or put back, so neither concurrent requests nor retries can reorder it.
 */
export class Backlog {
  readonly #batchSizeMax: number;
  /** The jobs without a group, and the oldest job of each group that has none taken. */
  readonly #ready: Job[] = [];
  readonly #groups = new Map<string | undefined, Group>();

  constructor(batchSizeMax: number) {
    this.#batchSizeMax = batchSizeMax;
  }

  get hasReady(): boolean {
    return this.#ready.length > 0;
  }

  add(job: Job): void {
    const name = job.operation.group;
    const group = this.#groups.get(name);
    if (group) {
      group.queued.push(job);
      return;
    }

    this.#ready.push(job);
    if (name !== undefined) this.#groups.set(name, { queued: [job], taken: 0 });
  }

  /** Returns the next batch. Pass each of its jobs to either `finish` or `putBack`. */
  take(): Job[] {
    const batch = new Batch(this.#batchSizeMax);
    while (batch.tryAdd(this.#ready[0])) {
      const group = this.#groups.get(this.#ready.shift()?.operation.group);
      if (!group) continue;

      group.taken = 1;
      while (batch.tryAdd(group.queued[group.taken])) group.taken++;
      group.queued.splice(0, group.taken);
    }

    return batch.jobs;
  }

  /** Records that a job will not be sent again. */
  finish(job: Job): void {
    const group = this.#groups.get(job.operation.group);
    if (!group) return;

    group.taken--;
    if (group.taken > 0) return;

    // The group goes to the end of the line, so that a large one cannot starve the others.
    const [next] = group.queued;
    if (next) this.#ready.push(next);
    else this.#groups.delete(job.operation.group);
  }

  /** Returns the unfinished jobs of a batch to the front of the line, in the same order. */
  putBack(jobs: readonly Job[]): void {
    for (const job of [...jobs].reverse()) {
      const group = this.#groups.get(job.operation.group);
      if (group) {
        group.queued.unshift(job);
        group.taken--;
      }
      if (!group?.taken) this.#ready.unshift(job);
    }
  }
}
