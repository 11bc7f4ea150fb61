//! The repair requests as callers use them: one type per request, which names its response type.
//! [`super::wire`] defines what they mean and how they are encoded.

use super::wire::{RepairRequest, RepairResponse};
use crate::replica::slot_digests::{Digests, SlotKey};
use tertulia_base::ids::{Generation, NodeId, SubscriptionId};
use tertulia_protocol::crdt::context::DotSet;
use tertulia_protocol::crdt::dot::{DedupWindow, Dot, KeyedId, Origin};
use tertulia_protocol::lease::Attempt;
use tertulia_protocol::stream::{
    self, ChangesQuery, Chunk, Conflict, CopyPath, Description, GroupListing, GroupRange,
    IdleSnapshot, IncarnationRanges, KeyOccupant, LeaseSnapshot, Position, RangeListing, RangeSums,
    ReaderProgress, RepairMessage, SubscriptionSet,
};

/// A repair request with a known response type.
pub(crate) trait Request: Clone {
    type Response;

    fn into_wire(self) -> RepairRequest;

    /// Returns `None` if the replica rejected the request or sent another kind of response.
    fn parse(response: RepairResponse) -> Option<Self::Response>;
}

/// A value that was read from a replica, and the version of that replica's layout.
pub(crate) struct WithLayout<T> {
    pub(crate) value: T,
    pub(crate) layout_version: u64,
}

/// Messages, and the cursor for the next page, which is `None` on the last page.
pub(crate) type MessagePage = (Vec<RepairMessage>, Option<Position>);

/// Defines a struct for each variant of [`RepairRequest`]. The match arm after it converts the
/// expected variant of [`RepairResponse`].
macro_rules! requests {
    ($(
        $name:ident { $($field:ident: $type:ty),+ } -> $response:ty {
            $variant:ident($($part:ident),+) => $value:expr
        }
    )+) => {$(
        #[doc = concat!("See [`RepairRequest::", stringify!($name), "`].")]
        #[derive(Clone)]
        pub(crate) struct $name {
            $(pub(crate) $field: $type),+
        }

        impl Request for $name {
            type Response = $response;

            fn into_wire(self) -> RepairRequest {
                RepairRequest::$name($(self.$field),+)
            }

            fn parse(response: RepairResponse) -> Option<$response> {
                match response {
                    RepairResponse::$variant($($part),+) => Some($value),
                    _ => None,
                }
            }
        }
    )+};
}

requests! {
    Compare { sender: NodeId, digests: Vec<(Generation, u64)> } -> Vec<Generation> {
        Differing(streams) => streams
    }
    Pull { stream: Generation, dots: DotSet, after: Option<Position> } -> MessagePage {
        Messages(messages, next) => (messages, next)
    }
    Subscriptions { stream: Generation } -> SubscriptionSet {
        Subscriptions(set) => set
    }
    Settled { stream: Generation, ids: Vec<KeyedId> } -> Vec<bool> {
        Settled(flags) => flags
    }
    Attempts { stream: Generation, reader: SubscriptionId, dots: DotSet } -> Vec<Attempt> {
        Attempts(attempts) => attempts
    }
    PullListed { stream: Generation, dots: Vec<Dot> } -> MessagePage {
        Messages(messages, next) => (messages, next)
    }
    Holds { stream: Generation, ids: Vec<KeyedId> } -> Vec<bool> {
        Settled(flags) => flags
    }
    Conflicts { stream: Generation, conflicts: Vec<Conflict> } -> Vec<KeyOccupant> {
        Holdings(occupants) => occupants
    }
    SubscriptionsVersion { stream: Generation } -> WithLayout<u64> {
        SubscriptionsVersion(value, layout_version) => WithLayout { value, layout_version }
    }
    Leases { stream: Generation, reader: SubscriptionId, after: Option<Dot> } -> LeaseSnapshot {
        Leases(page) => page
    }
    Progress { stream: Generation, reader: SubscriptionId } -> ReaderProgress {
        Progress(progress) => progress
    }
    Gaps { stream: Generation, limits: Vec<(Origin, u64)> } -> DotSet {
        Gaps(gaps) => gaps
    }
    Incarnations { stream: Generation, path: CopyPath } -> IncarnationRanges {
        Incarnations(ranges) => ranges
    }
    Slots { sender: NodeId, digests: Vec<(SlotKey, u64)> } -> Vec<(SlotKey, Digests)> {
        Slots(differing) => differing
    }
    CanForget { stream: Generation, windows: Vec<(KeyedId, DedupWindow)> } -> Vec<bool> {
        Settled(flags) => flags
    }
    NotPending { stream: Generation, reader: SubscriptionId, dots: Vec<Dot> } -> Vec<bool> {
        Settled(flags) => flags
    }
    Idle { streams: Vec<Generation> } -> Vec<Option<IdleSnapshot>> {
        Idle(states) => states
    }
    Verify { stream: Generation, after: Option<Position> } -> (DotSet, Option<Position>) {
        Verify(corrupt, next) => (corrupt, next)
    }
    Changes { stream: Generation, query: ChangesQuery } -> WithLayout<stream::Changes> {
        Changes(changes, layout_version) => WithLayout { value: *changes, layout_version }
    }
    DifferingRanges { stream: Generation, ranges: Vec<RangeSums> } -> Vec<bool> {
        Settled(flags) => flags
    }
    ListRanges { stream: Generation, ranges: Vec<RangeSums> } -> Vec<RangeListing> {
        Listings(listings) => listings
    }
    Describe { stream: Generation, chunks: Vec<Chunk>, windows: Vec<DedupWindow> } -> Description {
        Description(description) => *description
    }
    Availability { stream: Generation, dots: DotSet } -> stream::Availability {
        Availability(availability) => availability
    }
    SourceReport { stream: Generation, reader: SubscriptionId } -> stream::SourceReport {
        SourceReport(report) => report
    }
    DeadLetters { stream: Generation, reader: SubscriptionId } -> WithLayout<Option<DotSet>> {
        DeadLetters(value, layout_version) => WithLayout { value, layout_version }
    }
    ListGroups { stream: Generation, ranges: Vec<GroupRange> } -> Vec<GroupListing> {
        Groups(listings) => listings
    }
}
