/** Divides the leases that one consumer may hold among its queues and subscriptions. */

/** The receiver of one queue or subscription. */
export interface Claimant {
  /** The slots that its leases occupy, and those that its polls are expected to fill. */
  readonly usedSlots: number;
  /** Whether it would poll if it had a slot. */
  readonly isWaiting: boolean;
}

export class Capacity {
  /** In the order of their last polls, oldest first. */
  readonly #claimants = new Set<Claimant>();

  constructor(
    /** The number of slots. Each holds one lease. */
    readonly limit: number,
    /** Slots are given out in whole batches where possible. */
    readonly batchSize: number,
  ) {}

  get isShared(): boolean {
    return this.#claimants.size > 1;
  }

  /** The most that an idle source asks for, so that simultaneous long polls rarely overflow. */
  get longPollSize(): number {
    return Math.ceil(this.#freeSlots / this.#claimants.size);
  }

  get #freeSlots(): number {
    let used = 0;
    for (const claimant of this.#claimants) used += claimant.usedSlots;
    return this.limit - used;
  }

  /** Adds a claimant, or moves one that has just polled to the end of the line. */
  enqueue(claimant: Claimant): void {
    this.#claimants.delete(claimant);
    this.#claimants.add(claimant);
  }

  /**
   * Returns how many slots `claimant` may fill, if it gives up `freed` of its own in the same request.
   * Each free slot goes to the waiting claimant that has the fewest, or else has waited longest.
   * Only whole batches count, and an incomplete one is filled first, or it would split the next.
   */
  shareOf(claimant: Claimant, freed = 0): number {
    let free = this.#freeSlots + freed;
    if (free <= 0) return 0;

    const rivals = [...this.#claimants].filter((other) => other === claimant || other.isWaiting);
    if (rivals.length === 1) return free;

    const ownIndex = rivals.indexOf(claimant);
    const slots = rivals.map((rival) => rival.usedSlots - (rival === claimant ? freed : 0));
    let share = 0;
    while (free > 0) {
      const ranks = slots.map((used) => this.#rank(used));
      const index = ranks.indexOf(Math.min(...ranks));
      const used = slots[index] as number;
      const count = Math.min(free, this.batchSize - (used % this.batchSize));
      slots[index] = used + count;
      free -= count;
      if (index === ownIndex) share += count;
    }
    return share;
  }

  /** Orders claimants by their whole batches. One that also has an incomplete batch wins a tie. */
  #rank(usedSlots: number): number {
    const isIncomplete = usedSlots % this.batchSize > 0;
    return 2 * Math.floor(usedSlots / this.batchSize) - (isIncomplete ? 1 : 0);
  }
}
