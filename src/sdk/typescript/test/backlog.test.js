// Which jobs share a request. A job's name starts with its group, or with `-` without one.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Backlog } from "../dist/esm/backlog.js";

function job(name, bytes = 0) {
  const group = name.startsWith("-") ? undefined : name[0];
  return { name, bytes, batchSizeMax: Infinity, operation: { group } };
}

function filled(names, batchSizeMax = 3, bytes = 0) {
  const backlog = new Backlog(batchSizeMax);
  for (const name of names.split(" ")) backlog.add(job(name, bytes));
  return backlog;
}

const names = (batch) => batch.map(({ name }) => name).join(" ");

test("a group fills a batch, and waits until all of it is finished", () => {
  const backlog = filled("a1 a2 a3 a4");
  const batch = backlog.take();
  assert.equal(names(batch), "a1 a2 a3");

  for (const member of batch) {
    assert.equal(backlog.hasReady, false);
    backlog.finish(member);
  }

  assert.equal(names(backlog.take()), "a4");
});

test("a new job waits for its own group only", () => {
  const backlog = filled("a1 -1");
  backlog.take();

  for (const name of ["a2", "b1", "-2"]) backlog.add(job(name));

  assert.equal(names(backlog.take()), "b1 -2");
});

test("groups take turns", () => {
  const backlog = filled("a1 a2 a3 a4 a5 b1 b2 b3 b4", 2);

  const order = [];
  while (backlog.hasReady) {
    const batch = backlog.take();
    order.push(names(batch));
    for (const member of batch) backlog.finish(member);
  }

  assert.deepEqual(order, ["a1 a2", "b1 b2", "a3 a4", "b3 b4", "a5"]);
});

test("a small job does not overtake one that did not fit", () => {
  const backlog = filled("a1 a2", 3, 2 ** 20 + 1);
  backlog.add(job("a3"));

  assert.equal(names(backlog.take()), "a1");
  assert.equal(backlog.hasReady, false);
});

test("a rejected batch goes first, in smaller batches and in order", () => {
  const backlog = filled("-1 a1 a2 a3 a4 b1", 4);
  const rejected = backlog.take();
  for (const member of rejected) member.batchSizeMax = 2;

  backlog.putBack(rejected);

  const first = backlog.take();
  assert.deepEqual([names(first), names(backlog.take())], ["-1 a1", "b1"]);
  backlog.finish(first[1]);
  assert.equal(names(backlog.take()), "a2 a3");
});
