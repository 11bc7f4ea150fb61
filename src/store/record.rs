//! One commit as it lies in the journal: a header, an index, and the payloads, filled up to whole pages.
//!
//! The index names every changed row and holds all values but those of messages. One checksum covers the header and
//! the index. Each payload has its own, so a damaged one costs nothing else.

use super::Table;
use super::codec::{self, Extent};
use super::memtable::{Changes, RowValue};

/// Each record begins a new page, so that writing it touches no page with older durable records.
pub(super) const PAGE: usize = 4096;
/// Checksum, the store's id, number, bytes of the index, bytes of the payloads.
const HEADER_BYTES: usize = 4 + 16 + 8 + 4 + 4;
const REMOVED: u8 = 0;
const IN_INDEX: u8 = 1;
const IN_PAYLOADS: u8 = 2;

/// Drawn when a store is made, and never shown. So no bytes that a client stores can pass for a record.
pub(super) type StoreId = [u8; 16];

/// A record whose header and index are sound.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct JournalRecord {
    pub(super) number: u64,
    /// Empty in a seal, which only says that the record before it is durable. The next record has its number and
    /// its place.
    pub(super) changes: Changes,
    /// All of its payloads are sound too.
    pub(super) is_whole: bool,
    /// What it takes of the journal.
    pub(super) bytes: usize,
}

/// Bytes of the header with the index, and of the payloads.
fn parts(changes: &Changes) -> (usize, usize) {
    let (mut index, mut payloads) = (HEADER_BYTES, 0);
    for (table, rows) in changes {
        for (key, value) in rows {
            index += 2 + 4 + key.len();
            match value {
                Some(RowValue::Here(_, bytes)) if *table == Table::Messages => {
                    (index, payloads) = (index + 4, payloads + codec::HEADER_BYTES + bytes.len());
                }
                Some(RowValue::Here(_, bytes)) => index += 1 + 4 + bytes.len(),
                Some(RowValue::InJournal(_)) | None => {}
            }
        }
    }
    (index, payloads)
}

/// Bytes that the record of a commit takes.
pub(super) fn size(changes: &Changes) -> usize {
    let (index, payloads) = parts(changes);
    (index + payloads).next_multiple_of(PAGE)
}

/// The record of a commit that is to be written at `offset`. The payloads move out of `changes`, which point to
/// them afterwards.
pub(super) fn encode(id: &StoreId, number: u64, changes: &mut Changes, offset: u64) -> Vec<u8> {
    let (index_end, payload_bytes) = parts(changes);
    let mut record = vec![0; (index_end + payload_bytes).next_multiple_of(PAGE)];
    let mut front = Vec::with_capacity(index_end);
    let put_len = |front: &mut Vec<u8>, len: usize| front.extend((len as u32).to_le_bytes());
    front.extend(id);
    front.extend(number.to_le_bytes());
    put_len(&mut front, index_end - HEADER_BYTES);
    put_len(&mut front, payload_bytes);
    let mut at = index_end;
    for (table, rows) in changes {
        for (key, value) in rows {
            front.push(table.number());
            put_len(&mut front, key.len());
            front.extend(key);
            match value {
                Some(RowValue::Here(tag, bytes)) if *table == Table::Messages => {
                    let len = codec::HEADER_BYTES + bytes.len();
                    front.push(IN_PAYLOADS);
                    put_len(&mut front, len);
                    codec::encode_into(&mut record[at..at + len], key, *tag, bytes);
                    let extent = Extent { offset: offset + at as u64, len: len as u32 };
                    (*value, at) = (Some(RowValue::InJournal(extent)), at + len);
                }
                Some(RowValue::Here(tag, bytes)) => {
                    front.extend([IN_INDEX, *tag]);
                    put_len(&mut front, bytes.len());
                    front.extend(&*bytes);
                }
                Some(RowValue::InJournal(_)) => unreachable!("a commit is encoded once"),
                None => front.push(REMOVED),
            }
        }
    }
    record[..4].copy_from_slice(&crc32c::crc32c(&front).to_le_bytes());
    record[4..index_end].copy_from_slice(&front);
    record
}

/// Reads fields off the front of a record.
struct FieldReader<'a>(&'a [u8]);

impl<'a> FieldReader<'a> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*array)
    }

    fn length(&mut self) -> Option<usize> {
        usize::try_from(u32::from_le_bytes(self.array()?)).ok()
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = self.length()?;
        self.0.split_off(..len)
    }
}

/// The record with which `bytes` begin, if its number is `least` or more. `offset`: where they lie in the file.
pub(super) fn parse(id: &StoreId, least: u64, bytes: &[u8], offset: u64) -> Option<JournalRecord> {
    let mut header = FieldReader(bytes);
    let checksum = u32::from_le_bytes(header.array()?);
    header.array().filter(|found: &StoreId| found == id)?;
    let number = Some(u64::from_le_bytes(header.array()?)).filter(|number| *number >= least)?;
    let (index_end, payload_bytes) = (HEADER_BYTES + header.length()?, header.length()?);
    bytes.get(4..index_end).filter(|front| crc32c::crc32c(front) == checksum)?;
    let (mut index, mut at) = (FieldReader(&bytes[HEADER_BYTES..index_end]), index_end);
    let (mut changes, mut is_whole) = (Changes::new(), true);
    while let Some([table]) = index.array() {
        let (table, key) = (*Table::ALL.get(usize::from(table))?, index.bytes()?);
        let value = match index.array()? {
            [REMOVED] => None,
            [IN_INDEX] => Some(RowValue::Here(index.array::<1>()?[0], index.bytes()?.to_vec())),
            [IN_PAYLOADS] if table == Table::Messages => {
                let len = index.length()?;
                let stored = bytes.get(at..at + len);
                is_whole &= stored.is_some_and(|stored| codec::parse(key, stored).is_some());
                let extent = Extent { offset: offset + at as u64, len: len as u32 };
                at += len;
                Some(RowValue::InJournal(extent))
            }
            _ => return None,
        };
        changes.entry(table).or_default().insert(key.to_vec(), value);
    }
    let bytes = (index_end + payload_bytes).next_multiple_of(PAGE);
    Some(JournalRecord { number, changes, is_whole, bytes })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const ID: StoreId = [9; 16];

    fn commit(payload: Vec<u8>) -> Changes {
        let value = |bytes| Some(RowValue::Here(7, bytes));
        let messages = [(b"m".to_vec(), value(payload)), (b"gone".to_vec(), None)];
        let grants = [(b"g".to_vec(), value(vec![6]))];
        Changes::from([(Table::Messages, messages.into()), (Table::Grants, grants.into())])
    }

    #[test]
    fn golden_bytes_of_a_record() {
        let mut changes = commit(vec![5, 5]);
        assert_eq!(size(&changes), PAGE);
        let page = encode(&ID, 2, &mut changes, 8_192);
        let index = b"\x03\x04\0\0\0gone\0\x03\x01\0\0\0m\x02\x07\0\0\0\x05\x01\0\0\0g\x01\x07\x01\0\0\0\x06";
        let end = HEADER_BYTES + index.len();
        assert_eq!(page[..4], crc32c::crc32c(&page[4..end]).to_le_bytes());
        assert_eq!(page[20..HEADER_BYTES], [2, 0, 0, 0, 0, 0, 0, 0, 34, 0, 0, 0, 7, 0, 0, 0]);
        assert_eq!((&page[4..20], &page[HEADER_BYTES..end]), (&ID[..], &index[..]));
        let extent = Extent { offset: 8_192 + end as u64, len: 7 };
        assert_eq!(changes[&Table::Messages][&b"m"[..]], Some(RowValue::InJournal(extent)));
        let whole = JournalRecord { number: 2, changes, is_whole: true, bytes: PAGE };
        assert_eq!(parse(&ID, 2, &page, 8_192), Some(whole));
        assert_eq!(Table::ALL.map(Table::number), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
    }

    #[test]
    fn a_flipped_bit_costs_the_record_or_one_payload() {
        let (index_end, payload_bytes) = parts(&commit(vec![5; 40]));
        let page = encode(&ID, 2, &mut commit(vec![5; 40]), 0);
        for bit in 0..(index_end + payload_bytes) * 8 {
            let mut flipped = page.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let is_whole = parse(&ID, 0, &flipped, 0).map(|record| record.is_whole);
            assert_eq!(is_whole, (bit / 8 >= index_end).then_some(false), "bit {bit}");
        }
        assert_eq!(parse(&[8; 16], 0, &page, 0), None, "it is of another store");
        assert_eq!(parse(&ID, 3, &page, 0), None, "it is of an earlier round");
    }
}
