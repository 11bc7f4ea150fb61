//! A second copy of [`Table::Node`].
//!
//! A corrupt row in another table can be restored from other nodes, or affects only one queue. But
//! a node cannot start without its own rows, and no other node has them, so each of these rows is
//! written twice in one transaction. A corrupt row is read from the mirror, and repaired when the
//! store is opened [R8].

use super::Table;
use super::codec::{self, HEADER_BYTES, Row};
use super::database::definition;
use super::memtable::{RowValue, TableChanges};
use redb::{TableDefinition, WriteTransaction};

const MIRROR: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("node_mirror");

/// One of the two copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowCopy {
    Table,
    Mirror,
}

impl RowCopy {
    /// Converts between a row's tag and the tag stored in this copy. The mirror inverts the tag,
    /// because a deduplicating disk would otherwise keep only one copy of the identical pages.
    pub(super) fn tag(self, tag: u8) -> u8 {
        match self {
            Self::Table => tag,
            Self::Mirror => !tag,
        }
    }

    /// Restores the original tag of a row that was read from this copy.
    pub(super) fn row(self, Row { tag, bytes }: Row) -> Row {
        Row { tag: self.tag(tag), bytes }
    }

    /// Returns the redb table that holds this copy of `table`.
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

/// Applies changes of the node's own rows to both copies.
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
