//! What a node tells the others about its disk space, memory and uptime.

use tertulia_base::env::DiskSpace;

const MIB: u64 = 1 << 20;

/// A node's use of its machine. It is only shown to operators, and affects no decision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// When the node started, as Unix time in seconds on the cluster clock.
    pub started_at_seconds: u64,
    /// The file system that holds the store, if it can be queried.
    pub disk: Option<DiskSpace>,
    /// The resident memory of the process, if the operating system reports it.
    pub memory_bytes: Option<u64>,
    /// The memory limit of the node's container or service, if it has one.
    pub memory_limit_bytes: Option<u64>,
}

impl Usage {
    /// Returns the node's uptime at a time on the cluster clock.
    pub fn uptime_seconds(&self, now_ms: u64) -> u64 {
        (now_ms / 1_000).saturating_sub(self.started_at_seconds)
    }

    /// Encodes the sizes in whole MiB, so that the text of an idle node does not change and is not
    /// gossiped again. An unknown size is an empty field.
    pub(super) fn encode(&self) -> String {
        let sizes = [
            self.disk.map(|disk| disk.total_bytes),
            self.disk.map(|disk| disk.used_bytes),
            self.disk.map(|disk| disk.free_bytes),
            self.memory_bytes,
            self.memory_limit_bytes,
        ];
        let fields = sizes.map(|size| size.map_or_else(String::new, |it| (it / MIB).to_string()));

        format!("{}/{}", self.started_at_seconds, fields.join("/"))
    }

    /// Decodes the text of [`Self::encode`]. Ignores any fields that a later version has appended.
    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut fields = text.split('/');
        let started_at_seconds = fields.next()?.parse().ok()?;
        let mut next_size = || fields.next()?.parse::<u64>().ok()?.checked_mul(MIB);

        let disk = match [next_size(), next_size(), next_size()] {
            [Some(total_bytes), Some(used_bytes), Some(free_bytes)] => {
                Some(DiskSpace { total_bytes, used_bytes, free_bytes })
            }
            _ => None,
        };
        let memory_bytes = next_size();
        let memory_limit_bytes = next_size();

        Some(Self { started_at_seconds, disk, memory_bytes, memory_limit_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of different versions read this text, so fields may only be appended.
    #[test]
    fn usage_matches_golden_text() {
        let disk = DiskSpace { total_bytes: 9 * MIB, used_bytes: 2 * MIB, free_bytes: 6 * MIB };
        let complete = Usage {
            started_at_seconds: 1,
            disk: Some(disk),
            memory_bytes: Some(4 * MIB),
            memory_limit_bytes: Some(5 * MIB),
        };
        let partial = Usage { disk: None, memory_limit_bytes: None, ..complete };

        for (usage, text) in [(complete, "1/9/2/6/4/5"), (partial, "1////4/")] {
            assert_eq!(usage.encode(), text);
            assert_eq!(Usage::decode(text), Some(usage));
        }
        assert_eq!(Usage::decode("1/9/2/6/4/5/7"), Some(complete));
        assert_eq!(Usage::decode(""), None);
    }
}
