//! Finds the known name that a client meant by an unknown one, for use in an error message.
//!
//! A wrong suggestion is worse than none, so a name matches only if it differs by its case and
//! separators, a typo, a unit or its ending, or if another broker uses it for the same thing.

/// A longer name resembles no known one, and is not examined.
const NAME_BYTES_MAX: usize = 64;
/// If more names match, the unknown one is too vague for a suggestion.
const SUGGESTIONS_MAX: usize = 3;
/// A shorter name resembles too many others to be taken for a typo or an abbreviation.
const FUZZY_BYTES_MIN: usize = 3;
/// The length up to which a name may contain one typo. A longer one may contain two.
const SHORT_NAME_BYTES_MAX: usize = 8;
/// The space for a list of names, which keeps a message within the limit for a field error.
const LIST_BYTES_MAX: usize = 225;

/// Words that add nothing at the start of a name, as in `x-message-ttl`.
const PREFIXES: &[&str] = &["x", "message", "msg"];
/// Words that add nothing anywhere in a name, as in `MaxNumberOfMessages`.
const FILLERS: &[&str] = &["number", "num", "of", "in", "based"];
/// Words at the end of a name that only say that it is a duration.
const UNITS: &[&str] = &[
    "seconds", "second", "secs", "sec", "s", "ms", "millis", "minutes", "hours", "days", "time",
    "timeout", "duration", "period",
];

/// The names of other brokers and libraries, without separators, prefixes and units, and ours for
/// the same thing. The first of ours that is known in the context is suggested.
#[rustfmt::skip]
const SYNONYMS: &[(&[&str], &[&str])] = &[
    (&["visibility", "acktimeout", "ackwait", "ackdeadline", "lock"], &["lease_seconds"]),
    (&["payload", "data", "message", "msg", "content", "text", "value"], &["body"]),
    (&["base64"], &["body_base64"]),
    (&["entries", "items", "msgs"], &["messages"]),
    (&["headers", "metadata", "meta", "properties", "attrs"], &["attributes"]),
    (&["ttl", "timetolive", "expiration", "expiry"],
        &["ttl_seconds", "retention_seconds", "expires_at"]),
    (&["expires"], &["ttl_seconds", "expires_at", "idle_seconds"]),
    (&["countdown"], &["delay_seconds"]),
    (&["runat", "sendat", "scheduledat", "eta"], &["deliver_at"]),
    (&["starttime", "since"], &["start_at"]),
    (&["receivemessagewait", "poll", "longpoll"], &["wait_seconds"]),
    (&["id", "jobid", "idempotencykey"], &["dedup_id"]),
    (&["partitionkey", "orderingkey", "sessionid"], &["group_id"]),
    (&["bindingkey", "pattern"], &["routing_key"]),
    (&["maxreceivecount", "maxdeliver", "maxdeliveries", "deliverylimit"], &["max_failures"]),
    (&["attempts", "maxattempts", "retries", "maxretries"], &["max_failures"]),
    (&["dlq", "deadletterexchange", "redrivepolicy"], &["dead_letter_queue"]),
    (&["prefetch", "prefetchcount", "concurrency"], &["max_in_flight", "credit", "max_messages"]),
    (&["count", "limit", "batch", "batchsize", "pagesize", "perpage", "maxresults", "maxmessages"],
        &["max_messages", "limit"]),
    (&["offset", "page", "after", "nexttoken", "pagetoken", "nextcursor"], &["cursor"]),
    (&["fifo", "fifoqueue", "ordered"], &["ordering", "group"]),
    (&["maxmessagesize"], &["max_message_bytes"]),
    (&["maxlengthbytes", "maxsize"], &["max_bytes"]),
    (&["replication", "replicationfactor"], &["replicas"]),
    (&["noack"], &["auto_ack"]),
    (&["receipthandle"], &["receipt"]),
    (&["acknowledge"], &["ack"]),
    (&["nack", "reject"], &["release"]),
    (&["error", "message"], &["reason"]),
    (&["user", "name"], &["username"]),
    (&["admin", "isadmin"], &["roles"]),
    (&["permissions"], &["scopes"]),
    (&["destination", "target", "queue"], &["to", "deliver_to"]),
    (&["endpoint"], &["url"]),
    (&["schedule", "expression", "pattern"], &["cron"]),
    (&["tz"], &["time_zone"]),
    (&["read", "consume", "receive"], &["receive", "subscribe", "leases"]),
    (&["write", "send", "publish"], &["send", "messages"]),
    (&["ack", "acks"], &["auto_ack", "settlements"]),
    (&["login"], &["sessions", "username"]),
    (&["register"], &["users"]),
];

/// Returns the `known` name that differs from `name` only by its case and separators.
pub fn same_name<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }

    known.iter().copied().find(|candidate| letters(candidate).eq(letters(name)))
}

/// Returns the few `known` names that `name` most likely stands for, or none if nothing is close.
pub fn closest<'a>(name: &str, known: &[&'a str]) -> Vec<&'a str> {
    if name.len() > NAME_BYTES_MAX || known.is_empty() {
        return Vec::new();
    }

    let spell = |name: &str| letters(name).collect();
    let matches = same_name(name, known).map(|same| vec![same]);

    matches
        .or_else(|| similar(name, known, spell))
        .or_else(|| similar(name, known, stem))
        .unwrap_or_default()
}

/// Returns the `known` names that resemble `name` when `reduce` has been applied to all of them.
fn similar<'a>(name: &str, known: &[&'a str], reduce: fn(&str) -> String) -> Option<Vec<&'a str>> {
    let name = reduce(name);
    let reduced: Vec<(String, &str)> = known.iter().map(|other| (reduce(other), *other)).collect();
    if let Some(best) = synonym(&name, known).or_else(|| misspelled(&name, &reduced)) {
        return Some(vec![best]);
    }

    // The name may be the beginning of longer ones, as `backoff` is.
    let longer = reduced.iter().filter(|(other, _)| other.starts_with(&name));
    let longer: Vec<&str> = longer.map(|(_, original)| *original).collect();
    let is_specific = name.len() >= FUZZY_BYTES_MIN && longer.len() <= SUGGESTIONS_MAX;
    (is_specific && !longer.is_empty()).then_some(longer)
}

/// Returns a question that suggests the [`closest`] names, if there are any.
pub fn did_you_mean(name: &str, known: &[&str]) -> Option<String> {
    let names = closest(name, known);
    (!names.is_empty()).then(|| format!("did you mean {}?", enumerate(&names, "or")))
}

/// Returns the remedy for an unknown name: the closest known ones, or else a list of them.
pub fn remedy(name: &str, known: &[&str]) -> String {
    did_you_mean(name, known).unwrap_or_else(|| choices(known))
}

/// Returns a remedy that lists the `known` names, or as many as fit in an error message.
pub fn choices(known: &[&str]) -> String {
    let mut bytes = 0;
    let fits = |name: &&&str| {
        bytes += name.len() + "``, ".len();
        bytes <= LIST_BYTES_MAX
    };
    let (shown, omitted) = known.split_at(known.iter().take_while(fits).count());

    match (shown, omitted.len()) {
        ([], _) => "remove it".to_owned(),
        ([only], 0) => format!("the only valid one is `{only}`"),
        (_, 0) => format!("the valid ones are {}", enumerate(shown, "and")),
        (_, count) => {
            format!("the valid ones are `{}` and {count} more; see /docs/", shown.join("`, `"))
        }
    }
}

/// Formats names as in "`a`, `b` or `c`".
fn enumerate(names: &[&str], conjunction: &str) -> String {
    match names {
        [] => String::new(),
        [only] => format!("`{only}`"),
        [others @ .., last] => format!("`{}` {conjunction} `{last}`", others.join("`, `")),
    }
}

fn synonym<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    SYNONYMS
        .iter()
        .filter(|(theirs, _)| theirs.contains(&name))
        .flat_map(|(_, ours)| ours.iter())
        .find_map(|ours| known.iter().copied().find(|candidate| candidate == ours))
}

/// Returns the known name whose reduced form is closest to `name`, if typos can explain the
/// difference.
fn misspelled<'a>(name: &str, reduced: &[(String, &'a str)]) -> Option<&'a str> {
    let typos_max = match name.len() {
        0..FUZZY_BYTES_MIN => 0,
        FUZZY_BYTES_MIN..=SHORT_NAME_BYTES_MAX => 1,
        _ => 2,
    };

    reduced
        .iter()
        .filter(|(other, _)| other.len().abs_diff(name.len()) <= typos_max)
        .map(|(other, original)| (strsim::osa_distance(name, other), *original))
        .filter(|(typos, _)| *typos <= typos_max)
        .min_by_key(|(typos, _)| *typos)
        .map(|(_, original)| original)
}

/// Returns the letters and digits of a name, in lowercase.
fn letters(name: &str) -> impl Iterator<Item = char> {
    name.chars().filter(|letter| letter.is_alphanumeric()).map(|letter| letter.to_ascii_lowercase())
}

/// Joins the words that carry the meaning of a name in any case convention, in lowercase.
fn stem(name: &str) -> String {
    let mut spaced = String::new();
    let mut follows_lowercase = false;
    for letter in name.chars() {
        if letter.is_uppercase() && follows_lowercase {
            spaced.push(' ');
        }
        spaced.push(if letter.is_alphanumeric() { letter.to_ascii_lowercase() } else { ' ' });
        follows_lowercase = letter.is_lowercase();
    }

    let mut words: Vec<&str> = spaced.split_whitespace().map(abbreviate).collect();
    words.retain(|word| !FILLERS.contains(word));
    while words.len() > 1 && PREFIXES.contains(&words[0]) {
        words.remove(0);
    }
    while words.len() > 1 && words.last().is_some_and(|word| UNITS.contains(word)) {
        words.pop();
    }

    words.concat()
}

/// Returns the form of a word that our names use.
fn abbreviate(word: &str) -> &str {
    match word {
        "maximum" => "max",
        "minimum" => "min",
        "deduplication" | "dedupe" => "dedup",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: &[&str] = &[
        "lease_seconds",
        "max_message_bytes",
        "retention_seconds",
        "delay_seconds",
        "backoff_min_seconds",
        "backoff_max_seconds",
        "max_failures",
        "max_in_flight",
        "max_bytes",
        "dead_letter_queue",
        "content_dedup",
        "policy",
    ];

    #[test]
    fn close_names_are_suggested() {
        for (name, meant) in [
            ("leaseSeconds", "lease_seconds"),
            ("LEASE-SECONDS", "lease_seconds"),
            ("laese_second", "lease_seconds"),
            ("lease", "lease_seconds"),
            ("lease_ms", "lease_seconds"),
            ("VisibilityTimeout", "lease_seconds"),
            ("MessageRetentionPeriod", "retention_seconds"),
            ("x-message-ttl", "retention_seconds"),
            ("MaximumMessageSize", "max_message_bytes"),
            ("ContentBasedDeduplication", "content_dedup"),
            ("RedrivePolicy", "dead_letter_queue"),
        ] {
            assert_eq!(closest(name, KNOWN), [meant], "{name}");
        }
        assert_eq!(closest("backoff", KNOWN), ["backoff_min_seconds", "backoff_max_seconds"]);
    }

    #[test]
    fn names_that_only_share_a_word_are_not_suggested() {
        let long = "lease_seconds".repeat(100);
        for name in
            ["retry_policy", "retry_delay", "queue", "max", "max_messages", "", "_", "of", &long]
        {
            assert_eq!(closest(name, KNOWN), [""; 0], "{name}");
        }
    }

    #[test]
    fn list_of_choices_is_bounded() {
        assert_eq!(choices(&[]), "remove it");
        assert_eq!(choices(&["a", "b", "c"]), "the valid ones are `a`, `b` and `c`");
        assert!(choices(&["lease_seconds"; 100]).ends_with("` and 87 more; see /docs/"));
    }
}
