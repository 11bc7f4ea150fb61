"""Compares a history with docs/guarantees.md. Each check yields the violations of one guarantee."""

import collections
import math

from .flows import FLOWS

# Allows for the nodes' estimates of each other's clocks.
EARLY_TOLERANCE_SECONDS = 0.5


def destinations(send):
    """Returns the sources at which a message must arrive."""
    flow = FLOWS[send["target"]]
    return (*flow.sources, flow.dead_letter_queue) if send["action"] == "reject" else flow.sources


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

    def violations(self, is_drained=True):
        """Returns the descriptions of the violations, by label. Two checks need a run that has reached its end."""
        checks = [self.returned, self.duplicated, self.out_of_order, self.early, self.missing_from_backup, self.unexpected_error]
        if is_drained:
            checks += [self.lost, self.never_sent]
        return {check.__name__: found for check in checks if (found := list(check()))}

    def lost(self):
        """G1, G14, G15, G27, G28: each confirmed message is processed at each source, or rejected and then dead-lettered."""
        for send in self.confirmed:
            for source in destinations(send):
                if (source, send["key"]) not in self.completed:
                    yield f"{send['key']} was confirmed, but never processed from {source}"

    def never_sent(self):
        """G6, G7: each delivered message was sent to that source with that body, and not reported as not stored."""
        for (source, key), deliveries in self.deliveries.items():
            send = self.sends.get(key)
            if not send or source not in destinations(send):
                yield f"{source} delivered {key}, which was not sent there"
            elif send["outcome"] == "not_stored":
                yield f"{source} delivered {key}, which was reported as not stored"
            elif any(it["digest"] != send["digest"] for it in deliveries):
                yield f"{source} delivered {key} with another body"

    def returned(self):
        """G4: a receive that starts after an acknowledgment has been confirmed does not return that message."""
        acked = {}
        for it in sorted(self.records["acked"], key=lambda it: it["at"]):
            acked.setdefault((it["source"], it["uuid"]), it["at"])
        for it in self.records["delivered"]:
            at = acked.get((it["source"], it["uuid"]), math.inf)
            if it["requested"] and it["requested"] > at:
                yield f"{it['source']} delivered {it['key']} to a receive from {it['requested'] - at:.3f} s after its acknowledgment"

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
                at = self.first_handled.get((source, send["key"]), math.inf)
                if at < self.completed.get((source, earlier), math.inf):
                    yield f"{source} delivered {send['key']} before {earlier} was complete"
                elif any(it["requested"] and it["requested"] > at for it in self.deliveries.get((source, earlier), ())):
                    yield f"{source} delivered {earlier} again after {send['key']}"

    def early(self):
        """G21, G27: no message is delivered before its delay has passed, and no tick before its time."""
        for it in self.records["delivered"]:
            if (send := self.sends.get(it["key"])) and (seconds := send["started"] + send["delay"] - it["at"]) > EARLY_TOLERANCE_SECONDS:
                yield f"{it['source']} delivered {it['key']} {seconds:.3f} s early"

    def missing_from_backup(self):
        """G31: a backup has each message that was confirmed before it began, and that was unsettled when it ended."""
        for number, backup in enumerate(self.records["backup"]):
            contents = {(source, key) for source, keys in backup["contents"].items() for key in keys}
            for source, send in self.required_in(backup):
                flow = FLOWS[send["target"]]
                # A dead letter may still be in its source.
                places = destinations(send) if source == flow.dead_letter_queue else [source]
                if not any((place, send["key"]) in contents for place in places):
                    yield f"backup {number} lacks {send['key']} of {source}"

    def required_in(self, backup):
        for send in self.confirmed:
            if send["finished"] and send["finished"] < backup["started"]:
                for source in destinations(send):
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
            "retries": actions["retry"],
            "rejections": actions["reject"],
            "repeated jobs": actions["process"] + actions["reject"] - len(self.completed),
            "messages required in backups": sum(1 for backup in records["backup"] for _ in self.required_in(backup)),
            "client errors": len(records["error"]),
        }
