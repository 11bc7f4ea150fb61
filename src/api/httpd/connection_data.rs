//! A value that the endpoint keeps for the lifetime of a connection, such as a cache.

use parking_lot::Mutex;
use std::any::Any;
use std::sync::{Arc, Weak};

type Slot = Mutex<Option<Box<dyn Any + Send>>>;

/// Owns the value of one connection. The value is not charged to an account, so it must be small.
#[derive(Default)]
pub struct ConnectionData(Arc<Slot>);

impl ConnectionData {
    /// Returns a handle for a request.
    pub fn handle(&self) -> ConnectionDataHandle {
        ConnectionDataHandle(Arc::downgrade(&self.0))
    }
}

/// A request's access to the value of its connection. It is attached to every request, and does not
/// keep the value alive.
#[derive(Clone, Default)]
pub struct ConnectionDataHandle(Weak<Slot>);

impl ConnectionDataHandle {
    /// Calls `update` with the connection's value, which starts as the default. It gets a temporary
    /// default instead if the connection has closed, or if its value has another type.
    pub fn with<T: Any + Default + Send, R>(&self, update: impl FnOnce(&mut T) -> R) -> R {
        let Some(slot) = self.0.upgrade() else { return update(&mut T::default()) };
        let mut slot = slot.lock();
        if slot.is_none() {
            *slot = Some(Box::new(T::default()));
        }

        match slot.as_mut().and_then(|value| value.downcast_mut::<T>()) {
            Some(value) => update(value),
            None => update(&mut T::default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_dropped_with_its_connection() {
        let secret = Arc::new(());
        let data = ConnectionData::default();
        let handle = data.handle();
        handle.with(|value: &mut Option<Arc<()>>| *value = Some(secret.clone()));
        assert_eq!(Arc::strong_count(&secret), 2);

        drop(data);
        assert_eq!(Arc::strong_count(&secret), 1);
        assert!(handle.with(|value: &mut Option<Arc<()>>| value.is_none()));
    }
}
