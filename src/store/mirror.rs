//! A second copy of [`Table::Node`].
//!
//! Other tables can be copied anew from other nodes, or cost one queue when a row is damaged. Without its own
//! rows a node does not start, and no other node has them. So each is written twice in one transaction, is
//! read from the mirror when it is damaged, and is mended when the store is opened [R8].

use super::Table;
use super::codec::{self, HEADER_BYTES, Row};
use super::database::definition;
use super::memtable::{RowValue, TableChanges};
use redb::{TableDefinition, WriteTransaction};

/// The mirror's table.
const MIRROR: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("node_mirror");

/// One of the two copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowCopy {
    Table,
    Mirror,
}

impl RowCopy {
    /// The tag under which this copy stores a row, or that of a row stored here. The mirror has it inverted:
    /// a disk that stores equal pages only once would otherwise keep a single copy.
    pub(super) fn tag(self, tag: u8) -> u8 {
        match self {
            Self::Table => tag,
            Self::Mirror => !tag,
        }
    }

    /// A row that was read from this copy, as it was put.
    pub(super) fn row(self, Row { tag, bytes }: Row) -> Row {
        Row { tag: self.tag(tag), bytes }
    }

    /// The table in the file that holds this copy of `table`.
    pub(super) fn definition(
        self,
        table: Table,
    ) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
        match self {
            Self::Table => definition(table),
            Self::Mirror => MIRROR,
        }
    }
}

/// Puts changes of the node's own rows into both copies.
pub(super) fn put_rows(
    transaction: &WriteTransaction,
    rows: &TableChanges,
) -> Result<(), redb::Error> {
    for copy in [RowCopy::Table, RowCopy::Mirror] {
        let mut target = transaction.open_table(copy.definition(Table::Node))?;
        for (key, row) in rows {
            let Some(RowValue::Inline(tag, bytes)) = row else {
                target.remove(&key[..])?;
                continue;
            };
            let mut stored = target.insert_reserve(&key[..], HEADER_BYTES + bytes.len())?;
            codec::encode_into(stored.as_mut(), key, copy.tag(*tag), bytes);
        }
    }
    Ok(())
}
