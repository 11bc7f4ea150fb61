// Calls that the check must refuse. If it lets one pass, it fails: so it cannot become blind unnoticed.
import { call } from "./api.js";
import { t } from "./text.js";

const path = { queue: "orders" };
// @ts-expect-error: no such path
call("get", "/v1/queue/{queue}", { path });
// @ts-expect-error: no such method
call("post", "/v1/queues/{queue}", { path });
// @ts-expect-error: a part of the path is missing
call("get", "/v1/queues/{queue}", {});
// @ts-expect-error: no such parameter
call("get", "/v1/queues/{queue}/messages", { path, query: { status: "dead" } });
// @ts-expect-error: no such value
call("get", "/v1/queues/{queue}/messages", { path, query: { state: "gone" } });
// @ts-expect-error: no such field in the request
call("patch", "/v1/queues/{queue}", { path, body: { paused: true, pause: true } });
// @ts-expect-error: no such field in the answer
(await call("get", "/v1/queues/{queue}", { path })).config.lease;
// @ts-expect-error: no such text
t("no such text");
