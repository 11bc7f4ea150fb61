//! Tests purges that take many steps.

use super::receives::{QUEUE, send};
use super::{RECOVERY_TIMEOUT, WARM_UP, set_latency};
use crate::directed::{self, Script, TestResult, eventually, slow_tests};
use hyper::Method;
use serde_json::json;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const MESSAGES: usize = 10_000;

slow_tests! {
    g13_long_purge_continues_after_its_response: directed::run(3, 10 * WARM_UP, purge_slowly);
}

async fn purge_slowly(script: Rc<Script>) -> TestResult {
    script.put(0, QUEUE, json!({})).await?;
    for batch in 0..MESSAGES / 100 {
        let message = |n| json!({ "body": "old", "dedup_id": format!("{batch}-{n}") });
        send(&script, 0, (0..100).map(message).collect()).await?;
    }
    set_latency(&script, Duration::from_millis(250)).await;
    sleep(10 * WARM_UP).await;
    let result = script.call(0, Method::DELETE, &format!("{QUEUE}/messages"), None, None).await?;
    assert_eq!(
        result,
        json!({ "purged_count": MESSAGES, "approximate": true, "in_progress": true })
    );
    send(&script, 0, json!([{ "body": "new", "dedup_id": "new" }])).await?;
    set_latency(&script, Duration::from_millis(1)).await;
    eventually(RECOVERY_TIMEOUT, async || {
        let stats = &script.get(0, QUEUE).await?["stats"];
        (stats["ready"] == 1).then_some(()).ok_or(format!("the purge is incomplete: {stats}"))
    })
    .await?;
    assert_eq!(script.receive(0, QUEUE).await?, ["new"]);
    Ok(())
}
