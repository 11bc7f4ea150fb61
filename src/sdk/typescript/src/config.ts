/** Resolves the endpoints and the token: options, then the environment, then the CLI's profile. */

import { readFile, stat } from "node:fs/promises";
import { homedir } from "node:os";
import { isAbsolute, join } from "node:path";
import { AuthenticationError } from "./errors.js";

const DEFAULT_ENDPOINT = "https://localhost:7420";
const LOOPBACK_HOST = /^(localhost|127(\.\d+){3}|\[::1\])$/;

export interface Access {
  /** Origins, such as `https://host:7420`. Never empty. */
  endpoints: string[];
  token: string;
}

export async function resolveAccess(
  endpointsOption: string | readonly string[] | undefined,
  tokenOption: string | undefined,
): Promise<Access> {
  const urls = endpointsOption ?? (process.env.TERTULIA_ENDPOINT || undefined);
  let endpoints = urls === undefined ? undefined : parseEndpoints(urls);
  let token = (tokenOption || process.env.TERTULIA_TOKEN)?.trim();
  const profile = endpoints && token ? undefined : await readProfile();
  endpoints ??= profile?.endpoints ?? [DEFAULT_ENDPOINT];
  // The saved session must not be sent to another cluster.
  if (endpoints.every((endpoint) => profile?.endpoints.includes(endpoint))) {
    token ||= profile?.token;
  }
  // `fetch` would quote an invalid header value in its error.
  if (!token || !/^[!-~]+$/.test(token)) {
    const detail = "no valid token; pass token, set TERTULIA_TOKEN, or run `tertulia login`";
    throw new AuthenticationError({ code: "unauthenticated", detail });
  }
  return { endpoints, token };
}

function parseEndpoints(urls: string | readonly string[]): string[] {
  const list = typeof urls === "string" ? urls.split(",") : urls;
  if (list.length === 0) throw new TypeError("endpoints must contain at least one URL");
  return list.map((text, index) => {
    const url = URL.canParse(text) ? new URL(text) : undefined;
    const isSecure =
      url?.protocol === "https:" || (url?.protocol === "http:" && LOOPBACK_HOST.test(url.hostname));
    if (url && isSecure && url.href === `${url.origin}/`) return url.origin;
    // The text is not quoted, because it may contain a password.
    throw new TypeError(
      `endpoint ${index + 1} is invalid: expected a URL such as https://host:7420; ` +
        "http:// is allowed only for loopback hosts",
    );
  });
}

function profilePath(): string {
  const { TERTULIA_PROFILE, XDG_CONFIG_HOME = "" } = process.env;
  if (TERTULIA_PROFILE) return TERTULIA_PROFILE;
  const directory = isAbsolute(XDG_CONFIG_HOME) ? XDG_CONFIG_HOME : join(homedir(), ".config");
  return join(directory, "tertulia", "profile.json");
}

async function readProfile(): Promise<Access | undefined> {
  const path = profilePath();
  const file = await stat(path).catch((error: NodeJS.ErrnoException) => {
    if (error.code !== "ENOENT" && error.code !== "ENOTDIR") throw error;
  });
  if (!file) return undefined;
  if (process.platform !== "win32" && file.mode & 0o077) {
    throw new Error(`profile ${path} is accessible to other users; run \`chmod 600 ${path}\``);
  }
  const text = await readFile(path, "utf8");
  try {
    const { endpoints, token } = JSON.parse(text);
    if (typeof token === "string") return { endpoints: parseEndpoints(endpoints), token };
  } catch {
    // The parser's message could quote the token.
  }
  throw new Error(`profile ${path} is invalid; run \`tertulia login\` again`);
}
