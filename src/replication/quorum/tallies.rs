//! The tallies for the messages of one request. Replicas nearly always vote alike on all of them, so
//! they share a tally, and a message gets its own only once some vote on it is an exception.

use std::collections::BTreeMap;

/// A tally `T` for each message of a request.
pub(crate) struct Tallies<T> {
    messages: usize,
    /// The tally of the messages that are no exceptions.
    shared: T,
    exceptions: BTreeMap<usize, T>,
}

impl<T: Clone> Tallies<T> {
    /// Gives each of `messages` messages the tally `empty`.
    pub(crate) fn new(messages: usize, empty: T) -> Self {
        Self { messages, shared: empty, exceptions: BTreeMap::new() }
    }

    /// Returns the number of messages.
    pub(crate) fn len(&self) -> usize {
        self.messages
    }

    /// Returns the tally of the message at `index`.
    pub(crate) fn get(&self, index: usize) -> &T {
        self.exceptions.get(&index).unwrap_or(&self.shared)
    }

    /// Makes the message at `index` an exception, and returns its tally.
    pub(crate) fn get_mut(&mut self, index: usize) -> &mut T {
        self.exceptions.entry(index).or_insert_with(|| self.shared.clone())
    }

    /// Returns the tally of each message, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        (0..self.messages).map(|index| self.get(index))
    }

    /// Returns whether every message's tally meets a condition.
    pub(crate) fn all(&self, condition: impl FnMut(&T) -> bool) -> bool {
        let shared = (self.exceptions.len() < self.messages).then_some(&self.shared);
        shared.into_iter().chain(self.exceptions.values()).all(condition)
    }

    /// Returns whether the messages may have different outcomes.
    pub(crate) fn has_exceptions(&self) -> bool {
        !self.exceptions.is_empty()
    }

    /// Records a response that concerns all messages alike.
    pub(crate) fn record_all(&mut self, record: impl FnMut(&mut T)) {
        std::iter::once(&mut self.shared).chain(self.exceptions.values_mut()).for_each(record);
    }

    /// Records a replica's votes, of which there must be one per message. Those that differ from
    /// `usual` are exceptions.
    pub(crate) fn record<V: Copy + PartialEq>(
        &mut self,
        votes: &[V],
        usual: V,
        mut record: impl FnMut(&mut T, V),
    ) {
        for (index, _) in votes.iter().enumerate().filter(|(_, vote)| **vote != usual) {
            self.get_mut(index);
        }

        for (index, tally) in &mut self.exceptions {
            record(tally, votes[*index]);
        }
        record(&mut self.shared, usual);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn shared_tally_is_equivalent_to_one_per_message(responses: Vec<Option<[bool; 3]>>) {
            let mut tallies = Tallies::new(3, Vec::new());
            let mut expected = [Vec::new(), Vec::new(), Vec::new()];
            for response in responses {
                match response {
                    Some(votes) => tallies.record(&votes, true, |it, vote| it.push(Some(vote))),
                    None => tallies.record_all(|it| it.push(None)),
                }
                for (index, tally) in expected.iter_mut().enumerate() {
                    tally.push(response.map(|votes| votes[index]));
                }

                prop_assert!(tallies.iter().eq(&expected));
                let has_no = |tally: &Vec<_>| tally.contains(&Some(false));
                prop_assert_eq!(tallies.all(has_no), expected.iter().all(has_no));
            }
        }
    }
}
