//! Links to all other nodes, each made when it is first needed.

use super::CallingNode;
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};
use tertulia_base::ids::NodeId;

type Make = Box<dyn Fn(NodeId) -> Arc<dyn CallingNode> + Send + Sync>;

/// Links to other nodes, shared by all callers.
#[derive(Clone)]
pub struct Callers(Arc<CallerGuard>);

struct CallerGuard {
    make: Make,
    made: RwLock<BTreeMap<NodeId, Arc<dyn CallingNode>>>,
}

impl Callers {
    /// No links yet; `make` makes one when it is first needed.
    #[must_use]
    pub fn new(make: impl Fn(NodeId) -> Arc<dyn CallingNode> + Send + Sync + 'static) -> Self {
        Self(Arc::new(CallerGuard { make: Box::new(make), made: RwLock::default() }))
    }

    /// The link to a node.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Arc<dyn CallingNode> {
        let made = self.0.made.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(caller) = made.get(&node) {
            return caller.clone();
        }
        drop(made);
        let mut made = self.0.made.write().unwrap_or_else(PoisonError::into_inner);
        made.entry(node).or_insert_with(|| (self.0.make)(node)).clone()
    }
}
