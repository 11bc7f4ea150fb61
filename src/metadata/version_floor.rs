//! The floor: all that this node remembers of names that it has forgotten [F28], which is the greatest
//! version and the greatest ballot that any of them had.

use super::registers::RegistersOpenError;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tertulia_protocol::record::Kind;
use tertulia_protocol::register::Floor;
use tertulia_store::{Row, RowOp, Store, Table};

/// The row of [`Table::Node`] that holds the floor.
pub(super) const KEY: &[u8] = b"names-floor";
/// The only format so far.
const FORMAT: u8 = 1;

/// The floor of this node's names.
#[derive(Default)]
pub(super) struct SharedFloor(Mutex<Floor>);

impl SharedFloor {
    /// Reads the floor from the store.
    pub(super) fn open(store: &Store) -> Result<Self, RegistersOpenError> {
        Ok(Self(Mutex::new(read(store.get(Table::Node, KEY)?)?)))
    }

    fn lock(&self) -> MutexGuard<'_, Floor> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self) -> Floor {
        *self.lock()
    }

    /// Raises the floor in memory, and returns the row to write in the very commit that removes the names.
    /// The row has to be handed to the store before the floor is raised again.
    pub(super) fn raise(&self, to: Floor) -> RowOp {
        let mut floor = self.lock();
        *floor = floor.join(to);
        put(&floor)
    }
}

/// A floor from its row.
pub(super) fn read(row: Option<Row>) -> Result<Floor, RegistersOpenError> {
    let Some(row) = row else { return Ok(Floor::default()) };
    if row.tag != FORMAT {
        return Err(RegistersOpenError::UnknownFormat { kind: Kind::Queue, format: row.tag });
    }
    postcard::from_bytes(&row.bytes).map_err(|_| RegistersOpenError::Corrupt { kind: Kind::Queue })
}

/// The write that stores a floor.
pub(super) fn put(floor: &Floor) -> RowOp {
    let bytes = postcard::to_stdvec(floor).expect("serializing a floor cannot fail");
    RowOp::Put { table: Table::Node, key: KEY.to_vec(), tag: FORMAT, bytes }
}
