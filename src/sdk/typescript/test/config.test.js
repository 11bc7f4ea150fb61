// How the connection options are resolved: options, then the environment, then the profile.
import assert from "node:assert/strict";
import { chmodSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, beforeEach, test } from "node:test";
import { resolveAccess } from "../dist/esm/config.js";

const SAVED = "https://saved:7420";
const directory = mkdtempSync(join(tmpdir(), "tertulia-config-"));
const profile = join(directory, "profile.json");

beforeEach(() => {
  for (const name of Object.keys(process.env)) {
    if (name.startsWith("TERTULIA_")) delete process.env[name];
  }

  process.env.TERTULIA_PROFILE = profile;
  writeFileSync(profile, JSON.stringify({ endpoints: [SAVED], token: "hunter2" }));
  chmodSync(profile, 0o600);
});

after(() => rmSync(directory, { recursive: true }));

async function resolved(options = {}) {
  const { endpoints, token } = await resolveAccess(options);
  await token.read(60_000);
  return [endpoints, token.value];
}

/** Matches an error that has this text, but not the secret of these tests. */
function discreet(pattern) {
  return ({ message }) => pattern.test(message) && !message.includes("hunter2");
}

test("without a profile, the client connects to localhost under its own name", async () => {
  rmSync(profile);

  const { endpoints, workerHeaders } = await resolveAccess({ token: "key" });

  assert.deepEqual(endpoints, ["https://localhost:7420"]);
  assert.ok(workerHeaders["x-worker-name"].endsWith(`:${process.pid}`));
});

test("options override the environment, which overrides the profile", async () => {
  assert.deepEqual(await resolved(), [[SAVED], "hunter2"]);

  process.env.TERTULIA_ENDPOINT = "https://a:7420, https://b:7420/";
  process.env.TERTULIA_TOKEN = "from-environment";
  assert.deepEqual(await resolved(), [["https://a:7420", "https://b:7420"], "from-environment"]);

  const given = await resolved({ endpoints: "https://c:7420", token: "given" });
  assert.deepEqual(given, [["https://c:7420"], "given"]);
});

test("the saved session is not sent to another cluster", async () => {
  const [, token] = await resolved({ endpoints: [SAVED, "https://other:7420"] });

  assert.equal(token, "");
});

test("a profile that others can read is refused", { skip: process.platform === "win32" }, () => {
  chmodSync(profile, 0o644);

  return assert.rejects(resolved(), /chmod 600/);
});

test("a broken profile is not quoted, and matters only if it is needed", async () => {
  writeFileSync(profile, '{"token": hunter2');

  await assert.rejects(resolved(), discreet(/tertulia login/));
  await resolved({ endpoints: SAVED, token: "key" });
});

test("plain HTTP needs permission, except on loopback", async () => {
  await resolved({ endpoints: ["http://localhost:1", "http://127.0.0.2:1", "http://[::1]:1"] });
  await assert.rejects(resolved({ endpoints: "http://127.0.0.1.example.com" }), /allowHttp/);

  process.env.TERTULIA_ALLOW_HTTP = "1";
  await resolved({ endpoints: "http://broker" });
  await assert.rejects(resolved({ endpoints: "http://broker", allowHttp: false }), /allowHttp/);
});

test("an invalid endpoint is rejected without quoting it", async () => {
  for (const url of ["host:7420", "ftp://host", "https://host/v1", "https://ana:hunter2@host"]) {
    await assert.rejects(resolved({ endpoints: [SAVED, url] }), discreet(/endpoint 2 is invalid/));
  }
});

test("a token file can be read again", async () => {
  const tokenFile = join(directory, "token");
  const { token } = await resolveAccess({ tokenFile });

  for (const value of ["first", "second"]) {
    writeFileSync(tokenFile, `${value}\n`);
    await token.read(60_000);
    assert.equal(token.value, value);
  }
});

test("an unusable token is not quoted", async () => {
  for (const options of [{ token: "hunter2\nX: y" }, { tokenFile: "hunter2" }]) {
    const { token } = await resolveAccess(options);
    assert.ok(discreet(/token/)(await token.read(60_000)));
  }
});

test("an invalid option is named", async () => {
  await assert.rejects(resolved({ workerName: "café" }), /workerName/);
  await assert.rejects(resolved({ token: "key", tokenFile: "token" }), /not both/);
  await assert.rejects(resolved({ ca: profile }), /PEM/);
  await assert.rejects(resolved({ endpoints: [] }), /endpoints/);
});
