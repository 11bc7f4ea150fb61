"""Compares a history with docs/reference/guarantees.md. Each check yields the violations of one guarantee."""

import collections
import itertools
import math

from .flows import FLOWS, ORIGINS
from .history import is_node_fault

# Allows for the nodes' estimates of each other's clocks.
EARLY_TOLERANCE_SECONDS = 0.5
# A request whose outcome is unknown may take effect this long after its client has given up.
LATE_EFFECT_SECONDS = 30


def destinations(send):
    """Returns the sources at which a message must arrive, other than late subscriptions."""
    flow = FLOWS[send["target"]]
    sources = (*flow.sources, *flow.filtered_sources) if send.get("is_urgent") else flow.sources
    return (*sources, flow.dead_letter_queue) if send["action"] == "reject" else sources


def address(record):
    """Tells the copies of a message apart that a move or dead-lettering has made. Only the REST client records it."""
    return record.get("place"), record.get("id")


class Checker:
    """Indexes a history. A *copy* is a message in one source, and is identified by that source and the message's key."""

    def __init__(self, records):
        self.records = records
        self.sends = {it["key"]: it for it in records["sent"]}
        self.confirmed = [it for it in records["sent"] if it["outcome"] == "confirmed"]
        self.deliveries = collections.defaultdict(list)
        keys = {}
        for it in records["delivered"]:
            self.deliveries[it["source"], it["key"]].append(it)
            keys[it["source"], it["uuid"]] = it["key"]
        # For each copy, when a handler first saw it, and when one first processed or rejected it.
        self.first_handled = {}
        self.completed = {}
        for it in sorted(records["handled"], key=lambda it: it["at"]):
            # An aborted run may end before the delivery has been recorded.
            copy = (it["source"], keys.get((it["source"], it["uuid"])))
            self.first_handled.setdefault(copy, it["at"])
            if it["action"] != "retry":
                self.completed.setdefault(copy, it["at"])

        self.leases = collections.defaultdict(list)
        for it in sorted(records["leased"], key=lambda it: it["at"]):
            self.leases[address(it)].append(it)

        # The cancellations by source and key, and the purges by source and None.
        self.removals = collections.defaultdict(list)
        for it in records["removed"]:
            self.removals[it["source"], it["key"]].append(it)

    def violations(self, is_drained=True):
        """Returns the descriptions of the violations, by label. Two checks need a run that has reached its end."""
        checks = [
            self.returned,
            self.duplicated,
            self.out_of_order,
            self.early,
            self.missing_from_backup,
            self.unexpected_error,
            self.leased_twice,
            self.lease_lost_early,
            self.token_did_not_increase,
            self.survived_removal,
        ]
        if is_drained:
            checks += [self.lost, self.never_sent]
        return {check.__name__: found for check in checks if (found := list(check()))}

    def required_sources(self, send):
        """Yields the sources that must deliver a confirmed message."""
        late_sources = FLOWS[send["target"]].late_sources
        yield from (
            it["source"]
            for it in self.records["subscribed"]
            if it["source"] in late_sources and it["at"] < send["started"]
        )
        yield from (source for source in destinations(send) if not self.may_be_removed(source, send))

    def removals_of(self, source, key):
        return [*self.removals.get((source, key), ()), *self.removals.get((source, None), ())]

    def may_be_removed(self, source, send):
        """G13: a purge removes no message that is sent after it has returned."""
        return any(
            send["started"] < it["finished"] + (0 if it["is_confirmed"] else LATE_EFFECT_SECONDS)
            and self.completed.get((source, send["key"]), math.inf) > it["started"]
            for it in self.removals_of(source, send["key"])
        )

    def lost(self):
        """G1, G2, G14, G15, G27, G28: each confirmed message is processed at each source, or rejected and then dead-lettered."""
        for send in self.confirmed:
            for source in self.required_sources(send):
                if (source, send["key"]) not in self.completed:
                    yield f"{send['key']} was confirmed, but never processed from {source}"

    def never_sent(self):
        """G6, G7, G15: each delivered message was sent to that source with that body, matches its filter, and may have been stored."""
        for (source, key), deliveries in self.deliveries.items():
            send = self.sends.get(key)
            if not send or source not in (*destinations(send), *FLOWS[send["target"]].late_sources):
                yield f"{source} delivered {key}, which was not sent there"
            elif send["outcome"] == "not_stored":
                yield f"{source} delivered {key}, which was reported as not stored"
            elif any(it["digest"] != send["digest"] for it in deliveries):
                yield f"{source} delivered {key} with another body"

    def returned(self):
        """G4: a receive that starts after an acknowledgment has been confirmed does not return that message."""
        acks = collections.defaultdict(list)
        for it in sorted(self.records["acked"], key=lambda it: it["at"]):
            acks[it["source"], it["uuid"]].append(it)

        for it in self.records["delivered"]:
            for ack in acks.get((it["source"], it["uuid"]), ()):
                if (
                    it["requested"]
                    and it["requested"] > ack["at"]
                    and (address(it) == address(ack) or not self.may_be_copied(it))
                ):
                    yield f"{it['source']} delivered {it['key']} to a receive from {it['requested'] - ack['at']:.3f} s after its acknowledgment"
                    break

    def may_be_copied(self, delivery):
        """Returns whether a failure may have interrupted a transfer of this message, which leaves it in both queues."""
        send = self.sends.get(delivery["key"])
        if not send or not FLOWS[send["target"]].detours:
            return False

        # An error is recorded after its cause.
        start = send["started"]
        end = delivery["at"] + LATE_EFFECT_SECONDS
        return any(
            is_node_fault(it) and it["started"] < end and start < it["finished"] for it in self.records["period"]
        ) or any(it["client"] == "rest" and start < it["at"] < end for it in self.records["error"])

    def survived_removal(self):
        """G4, G13: a receive that starts after a cancellation or a purge has completed returns no message that preceded it."""
        for (source, key), deliveries in self.deliveries.items():
            send = self.sends.get(key)
            if not send or send["outcome"] != "confirmed":
                continue

            ends = [
                it["finished"]
                for it in self.removals_of(source, key)
                if it["is_confirmed"] and send["finished"] < it["started"]
            ]
            if ends and any(it["requested"] > min(ends) for it in deliveries):
                yield f"{source} delivered {key} after it was purged or canceled"

    def lease_pairs(self):
        """Yields each two leases of one message, in the order in which they arrived."""
        for leases in self.leases.values():
            yield from itertools.combinations(leases, 2)

    def leased_twice(self):
        """G3: no two consumers hold a lease on a message at the same time."""
        for first, second in self.lease_pairs():
            if second["at"] < min(first["held_until"], second["held_until"]):
                yield f"{first['place']} leased {first['id']} with the tokens {first['token']} and {second['token']} at the same time"

    def lease_lost_early(self):
        """G3: a consumer can acknowledge a message for as long as its lease lasts."""
        return (
            f"{it['place']} rejected the acknowledgment of {it['id']} during its lease"
            for it in self.records["leased"]
            if it["lost_early"]
        )

    def token_did_not_increase(self):
        """G5: a lease has a higher fencing token than any that was granted before it was requested."""
        for first, second in self.lease_pairs():
            if first["at"] < second["requested"] and second["token"] <= first["token"]:
                yield f"{first['place']} leased {first['id']} with the token {second['token']} after {first['token']}"

    def duplicated(self):
        """G8, G15, G27, G28: a keyed message or a tick is stored once in each source, however often it is sent."""
        for (source, key), deliveries in self.deliveries.items():
            uuids = {it["uuid"] for it in deliveries}
            if len(uuids) > 1 and key in self.sends and FLOWS[self.sends[key]["target"]].is_keyed:
                yield f"{source} delivered {key} as {sorted(uuids)}"
        for it in self.records["resent"]:
            if it["duplicate"] is False:
                yield f"{it['key']} was sent again, and not recognized as a duplicate"

    def out_of_order(self):
        """G23: a message is handled only after its predecessor in the group is complete, and that one does not come back."""
        previous = {}
        for send in self.confirmed:
            if send["group"] is None:
                continue
            earlier = previous.get((send["target"], send["group"]))
            previous[send["target"], send["group"]] = send["key"]
            for source in FLOWS[send["target"]].sources if earlier else ():
                # A dead letter no longer holds up its group.
                if any(it.get("place") in ORIGINS for it in self.deliveries.get((source, earlier), ())):
                    continue

                at = self.first_handled.get((source, send["key"]), math.inf)
                if at < self.completed.get((source, earlier), math.inf):
                    yield f"{source} delivered {send['key']} before {earlier} was complete"
                elif any(it["requested"] and it["requested"] > at for it in self.deliveries.get((source, earlier), ())):
                    yield f"{source} delivered {earlier} again after {send['key']}"

    def early(self):
        """G21, G27: no message is delivered before its delay has passed, and no tick before its time."""
        for it in self.records["delivered"]:
            if (send := self.sends.get(it["key"])) and (
                seconds := send["started"] + send["delay"] - it["at"]
            ) > EARLY_TOLERANCE_SECONDS:
                yield f"{it['source']} delivered {it['key']} {seconds:.3f} s early"

    def missing_from_backup(self):
        """G31: a backup has each message that was confirmed before it began, and that was unsettled when it ended."""
        for number, backup in enumerate(self.records["backup"]):
            contents = {
                (ORIGINS.get(source, source), key) for source, keys in backup["contents"].items() for key in keys
            }
            for source, send in self.required_in(backup):
                flow = FLOWS[send["target"]]
                # A dead letter may still be in its source.
                places = destinations(send) if source == flow.dead_letter_queue else [source]
                if not any((place, send["key"]) in contents for place in places):
                    yield f"backup {number} lacks {send['key']} of {source}"

    def required_in(self, backup):
        for send in self.confirmed:
            if send["finished"] and send["finished"] < backup["started"]:
                for source in self.required_sources(send):
                    if self.completed.get((source, send["key"]), math.inf) > backup["finished"]:
                        yield source, send

    def unexpected_error(self):
        """Clients get only the errors that a retry can fix, and lost leases."""
        return (f"{it['client']}: {it['text']}" for it in self.records["error"] if not it["is_expected"])

    def summary(self):
        """Returns counts that show what the checks have covered."""
        records = self.records
        outcomes = collections.Counter(it["outcome"] for it in records["sent"] if it["finished"])
        actions = collections.Counter(it["action"] for it in records["handled"])
        return {
            "confirmed sends": outcomes["confirmed"],
            "failed sends": outcomes["unknown"] + outcomes["not_stored"],
            "repeated keyed sends": len(records["resent"]),
            "delayed sends": sum(it["delay"] > 0 for it in self.confirmed),
            "required ticks": sum(not it["finished"] for it in self.confirmed),
            "deliveries": len(records["delivered"]),
            "confirmed acknowledgments": len(records["acked"]),
            "repeated leases": sum(len(leases) - 1 for leases in self.leases.values()),
            "deliveries after a detour": sum(it.get("place") in ORIGINS for it in records["delivered"]),
            "sends in retried batches": sum(it.get("attempts", 1) > 1 for it in records["sent"]),
            "purges and cancellations": len(records["removed"]),
            "late subscriptions": len(records["subscribed"]),
            "retries": actions["retry"],
            "rejections": actions["reject"],
            "repeated jobs": actions["process"] + actions["reject"] - len(self.completed),
            "messages required in backups": sum(1 for backup in records["backup"] for _ in self.required_in(backup)),
            "client errors": len(records["error"]),
        }
