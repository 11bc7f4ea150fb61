//! A sorted map whose pages can be evicted.

use super::node::{Inserted, Link, Node, Tree};
use super::{Eviction, Key, Paged, Pager, Value};
use std::fmt;
use std::ops::{Bound, RangeBounds};

/// The number of leaves that an iteration leaves in the cache. A short range is likely to be read
/// again, whereas a long one would displace everything else.
const CACHED_LEAVES: usize = 2;

/// A sorted map. Every method may unwind with [`super::PageLost`].
///
/// A lookup keeps its pages in memory until the next change or [`Paged::trim`].
pub struct PagedMap<K: Key, V: Value> {
    /// An empty map may keep a small leaf until the next eviction, because the maps of a queue without
    /// a backlog become empty after every message.
    root: Option<Link<K, V>>,
    len: usize,
    tree: Tree,
    /// The key at which the next eviction starts.
    hand: Option<Box<K>>,
    /// The number of pages that the last trim failed to evict.
    overdue: usize,
    /// During a bulk insert, the sorted runs that have been set aside.
    runs: Option<Vec<Self>>,
}

impl<K: Key, V: Value> PagedMap<K, V> {
    pub fn new(pager: &Pager) -> Self {
        let tree = Tree { pager: pager.clone(), gained: 0.into() };
        Self { root: None, len: 0, tree, hand: None, overdue: 0, runs: None }
    }

    pub fn pager(&self) -> &Pager {
        &self.tree.pager
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns all entries as a new map, and leaves this one empty.
    pub fn take(&mut self) -> Self {
        std::mem::replace(self, Self::new(self.pager()))
    }

    fn visit(&self) -> Option<&Link<K, V>> {
        if self.len == 0 {
            return None;
        }
        self.tree.pager.count_visit();
        self.root.as_ref()
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        let link = self.visit()?.find_leaf(Some(key), &self.tree).0;
        // A bulk insert would continue its run in any leaf that a lookup has read back.
        let leaf = if self.runs.is_some() { link.cached()? } else { link.load(&self.tree) };
        Some(&leaf.entries[leaf.search(key).ok()?].1)
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.visit()?;
        self.trim();
        self.root.as_mut()?.get_mut(key, &self.tree)
    }

    pub fn first(&self) -> Option<&(K, V)> {
        self.visit()?.find_leaf(None, &self.tree).0.load(&self.tree).entries.front()
    }

    /// Returns the first entry whose key is at least `key`.
    pub fn first_from(&self, key: &K) -> Option<&(K, V)> {
        let (leaf, next) = self.visit()?.find_leaf(Some(key), &self.tree);
        let leaf = leaf.load(&self.tree);
        let (Ok(index) | Err(index)) = leaf.search(key);
        leaf.entries.get(index).or_else(|| self.first_from(next?))
    }

    pub fn last(&self) -> Option<&(K, V)> {
        self.visit()?.last_before(None, &self.tree)
    }

    /// Returns the last entry whose key is less than `key`.
    pub fn last_before(&self, key: &K) -> Option<&(K, V)> {
        self.visit()?.last_before(Some(key), &self.tree)
    }

    /// Sets the value of a key, and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.tree.pager.count_visit();
        self.trim();

        let leaf = self.root.as_mut().and_then(|root| root.writable_leaf(&key, &self.tree));
        let inserted = if let Some(leaf) = leaf {
            leaf.insert_entry(key, value, &self.tree)
        } else {
            if self.runs.is_some() {
                self.end_run_unless_cached(&key);
            }
            self.root.get_or_insert_with(|| Link::leaf(&self.tree)).insert(key, value, &self.tree)
        };

        match inserted {
            Inserted::Replaced(previous) => return Some(previous),
            Inserted::Added => {}
            Inserted::Split(bound, sibling) => {
                self.root = self.root.take().map(|root| root.join(bound, sibling, &self.tree));
            }
        }
        self.len += 1;
        None
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        debug_assert!(self.runs.is_none(), "a bulk insert cannot remove entries");
        self.visit()?;
        self.trim();
        let root = self.root.as_mut()?;
        let value = root.remove(key, &self.tree)?;
        self.len -= 1;
        match self.len {
            0 if !root.is_small_leaf() => self.root = None,
            _ => root.collapse(&self.tree),
        }
        Some(value)
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let key = self.first()?.0;
        Some((key, self.remove(&key)?))
    }

    /// Returns copies of the entries in a range, in ascending order.
    pub fn range(&self, range: impl RangeBounds<K>) -> Iter<'_, K, V> {
        Iter {
            map: self,
            leaf: Leaf::None,
            index: 0,
            next: Some(range.start_bound().cloned()),
            end: range.end_bound().cloned(),
            leaf_count: 0,
        }
    }

    /// Returns copies of the entries after a cursor, or of all entries for `None`.
    pub fn after(&self, cursor: Option<K>) -> Iter<'_, K, V> {
        self.range((cursor.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        self.after(None)
    }

    pub fn keys(&self) -> impl Iterator<Item = K> + '_ {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = V> + '_ {
        self.iter().map(|(_, value)| value)
    }

    /// Starts a new run if inserting `key` into the current one would read a page.
    fn end_run_unless_cached(&mut self, key: &K) {
        let Some(root) = self.root.as_ref().filter(|_| !self.is_short_run()) else { return };
        if root.find_leaf(Some(key), &self.tree).0.cached().is_none() {
            let mut run = self.take();
            self.runs = run.runs.take();
            run.evict_all();
            self.runs.get_or_insert_default().push(run);
        }
    }

    fn is_short_run(&self) -> bool {
        self.runs.is_some() && self.len * size_of::<(K, V)>() < self.tree.pager.run_bytes()
    }
}

impl<K: Key, V: Value> Paged for PagedMap<K, V> {
    fn start_bulk_insert(&mut self) {
        self.runs.get_or_insert_default();
    }

    fn finish_bulk_insert(&mut self) {
        let Some(mut runs) = self.runs.take().filter(|runs| !runs.is_empty()) else { return };
        runs.push(self.take());

        let mut sources: Vec<_> = runs.iter().map(|run| run.iter().peekable()).collect();
        // The next key of each source, in descending order.
        let mut heads: Vec<(K, usize)> = Vec::new();
        let mut advanced = 0..sources.len();
        loop {
            for source in advanced {
                if let Some((key, _)) = sources[source].peek() {
                    heads.insert(heads.partition_point(|(it, _)| it > key), (*key, source));
                }
            }

            let Some((_, source)) = heads.pop() else { return };
            if let Some((key, value)) = sources[source].next() {
                self.insert(key, value);
            }
            advanced = source..source + 1;
        }
    }

    fn evict(&mut self, eviction: &mut Eviction) -> bool {
        if self.len == 0 {
            self.root = None;
        }
        let Some(root) = &mut self.root else { return true };
        self.hand = root.evict(self.hand.as_deref(), eviction, &self.tree.pager).map(Box::new);
        self.hand.is_none()
    }

    fn trim(&mut self) {
        // One operation needs a whole path from the root, so a few pages are always allowed.
        const SLACK: usize = 8;
        if *self.tree.gained.get_mut() < SLACK {
            return;
        }
        let gained = std::mem::take(self.tree.gained.get_mut());
        let mut eviction = Eviction::new(gained + std::mem::take(&mut self.overdue));
        // A second pass would also evict the pages that are in constant use.
        if self.tree.pager.is_full() && !self.is_short_run() {
            self.evict(&mut eviction);
            self.overdue = if eviction.is_rejected() { 0 } else { eviction.remaining };
        }
    }
}

impl<K: Key, V: Value> Drop for PagedMap<K, V> {
    fn drop(&mut self) {
        if let Some(root) = self.root.take() {
            root.release(&self.tree.pager);
        }
    }
}

impl<K: Key + fmt::Debug, V: Value + fmt::Debug> fmt::Debug for PagedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

enum Leaf<'a, K, V> {
    None,
    Cached(&'a Node<K, V>),
    Read(Box<Node<K, V>>),
}

/// Iterates over a range of a [`PagedMap`], with one leaf in memory at a time.
pub struct Iter<'a, K: Key, V: Value> {
    map: &'a PagedMap<K, V>,
    leaf: Leaf<'a, K, V>,
    /// The next entry of `leaf`.
    index: usize,
    /// Where to continue after `leaf`, or `None` if it is the last.
    next: Option<Bound<K>>,
    end: Bound<K>,
    leaf_count: usize,
}

impl<K: Key, V: Value> Iter<'_, K, V> {
    fn leaf(&self) -> Option<&Node<K, V>> {
        match &self.leaf {
            Leaf::None => None,
            Leaf::Cached(node) => Some(node),
            Leaf::Read(node) => Some(node),
        }
    }

    fn next_leaf(&mut self) -> Option<()> {
        let tree = &self.map.tree;
        let from = self.next.take()?;

        let key = match &from {
            Bound::Included(key) | Bound::Excluded(key) => Some(key),
            Bound::Unbounded => None,
        };
        let (link, next) = self.map.root.as_ref()?.find_leaf(key, tree);
        self.next = next.map(|bound| Bound::Included(*bound));

        self.leaf_count += 1;
        self.leaf = match link.cached() {
            _ if self.leaf_count <= CACHED_LEAVES => Leaf::Cached(link.load(tree)),
            Some(node) => Leaf::Cached(node),
            None => Leaf::Read(link.read(&tree.pager)),
        };

        let leaf = self.leaf()?;
        self.index = match key.map_or(Err(0), |key| leaf.search(key)) {
            Ok(index) if matches!(from, Bound::Excluded(_)) => index + 1,
            Ok(index) | Err(index) => index,
        };
        Some(())
    }
}

impl<K: Key, V: Value> Iterator for Iter<'_, K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        while self.leaf().is_none_or(|leaf| self.index >= leaf.entries.len()) {
            self.next_leaf()?;
        }
        self.map.tree.pager.count_visit();
        self.index += 1;
        let entry = &self.leaf()?.entries[self.index - 1];
        (Bound::Unbounded, self.end.as_ref()).contains(&entry.0).then(|| entry.clone())
    }
}
