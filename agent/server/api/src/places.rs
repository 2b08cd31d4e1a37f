//! Places for clients, of which one address gets no more than half: whoever takes all it can leaves room for others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

#[derive(Debug)]
pub(super) struct ClientLimit {
    all: usize,
    taken: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// Is free again when it is dropped.
#[derive(Debug)]
pub(super) struct Permit {
    taken: Arc<Mutex<HashMap<IpAddr, usize>>>,
    by: IpAddr,
}

impl ClientLimit {
    pub(super) fn new(all: usize) -> Self {
        Self { all, taken: Arc::default() }
    }

    /// `None` when there is none for who comes from there. All of this machine may be taken by itself: a proxy on it brings
    /// everybody.
    pub(super) fn take(&self, from: IpAddr) -> Option<Permit> {
        let by = from.to_canonical();
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let theirs = taken.get(&by).copied().unwrap_or_default();
        let most = if by.is_loopback() { self.all } else { self.all.div_ceil(2) };
        if theirs >= most || taken.values().sum::<usize>() >= self.all {
            return None;
        }
        taken.insert(by, theirs + 1);
        Some(Permit { taken: Arc::clone(&self.taken), by })
    }

    pub(super) fn taken(&self) -> usize {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner).values().sum()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(theirs) = taken.get_mut(&self.by) {
            *theirs -= 1;
            if *theirs == 0 {
                taken.remove(&self.by);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_gets_half_and_this_machine_all() {
        let places = ClientLimit::new(4);
        let take = |from: &str| places.take(from.parse().expect("an address"));
        let first = [take("10.0.0.1"), take("::ffff:10.0.0.1")];
        assert!(first.iter().all(Option::is_some));
        assert!(take("10.0.0.1").is_none(), "it has half");
        let others = [take("10.0.0.2"), take("2001:db8::1")];
        assert!(others.iter().all(Option::is_some) && take("10.0.0.3").is_none(), "all are taken");
        drop(others);
        assert!(take("10.0.0.3").is_some(), "free again");
        drop(first);
        let own: Vec<Option<Permit>> = (0..5).map(|_| take("127.0.0.1")).collect();
        assert_eq!((own.iter().flatten().count(), places.taken()), (4, 4));
        drop(own);
        assert_eq!(places.taken(), 0);
    }
}
