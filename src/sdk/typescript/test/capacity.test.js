import assert from "node:assert/strict";
import { test } from "node:test";
import { Capacity } from "../dist/esm/capacity.js";

/** Returns a capacity and its waiting claimants, which use these numbers of slots. */
function share(limit, usedSlots, batchSize = 1) {
  const capacity = new Capacity(limit, batchSize);
  const claimants = usedSlots.map((used) => ({ usedSlots: used, isWaiting: true }));
  for (const claimant of claimants) capacity.enqueue(claimant);

  const shares = () => claimants.map((claimant) => capacity.shareOf(claimant));
  return { capacity, claimants, shares };
}

test("a single source gets every free slot, and those that it acknowledges", () => {
  const { capacity, claimants } = share(10, [7]);
  assert.equal(capacity.shareOf(claimants[0]), 3);
  assert.equal(capacity.shareOf(claimants[0], 2), 5);
  assert.equal(capacity.longPollSize, 3);
});

test("the shares add up to the free slots, and even out the sources", () => {
  assert.deepEqual(share(10, [0, 0, 0]).shares(), [4, 3, 3]);
  assert.deepEqual(share(10, [6, 0, 1]).shares(), [0, 2, 1]);
  assert.deepEqual(share(4, [3, 2]).shares(), [0, 0]);
});

test("with fewer slots than sources, they take turns", () => {
  const { capacity, claimants, shares } = share(1, [0, 0, 0]);
  assert.deepEqual(shares(), [1, 0, 0]);
  capacity.enqueue(claimants[0]);
  assert.deepEqual(shares(), [0, 1, 0]);
});

test("a source with an open long poll leaves its share to the others", () => {
  const { capacity, claimants } = share(10, [0, 0]);
  assert.equal(capacity.longPollSize, 5);
  claimants[0].isWaiting = false;
  assert.equal(capacity.shareOf(claimants[1]), 10);
});

test("an acknowledgment keeps its slot, unless another source has fewer", () => {
  const even = share(4, [2, 2]);
  assert.equal(even.capacity.shareOf(even.claimants[1], 1), 1);
  const uneven = share(4, [0, 4]);
  assert.equal(uneven.capacity.shareOf(uneven.claimants[1], 1), 0);
});

test("slots are given out in whole batches", () => {
  assert.deepEqual(share(10, [0, 0], 10).shares(), [10, 0]);
  assert.deepEqual(share(30, [4, 0], 10).shares(), [16, 10]);
});

test("an incomplete batch is filled before another one is begun", () => {
  assert.deepEqual(share(10, [0, 7], 10).shares(), [0, 3]);
});
