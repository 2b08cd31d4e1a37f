//! Limits the number of concurrent clients. One remote address may use at most half of the slots,
//! so that a single client cannot lock out the others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

#[derive(Debug)]
pub(super) struct ClientLimit {
    capacity: usize,
    taken: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// A connection slot, which is released on drop.
#[derive(Debug)]
pub(super) struct Permit {
    taken: Arc<Mutex<HashMap<IpAddr, usize>>>,
    address: IpAddr,
}

impl ClientLimit {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            taken: Arc::default(),
        }
    }

    /// Returns a slot for a client at `from`, or `None` if a limit has been reached. Loopback
    /// addresses may use all slots, because a local reverse proxy may carry every client.
    pub(super) fn take(&self, from: IpAddr) -> Option<Permit> {
        let address = from.to_canonical();
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let theirs = taken.get(&address).copied().unwrap_or_default();
        let per_address = if address.is_loopback() {
            self.capacity
        } else {
            self.capacity.div_ceil(2)
        };
        if theirs >= per_address || taken.values().sum::<usize>() >= self.capacity {
            return None;
        }

        taken.insert(address, theirs + 1);
        Some(Permit {
            taken: Arc::clone(&self.taken),
            address,
        })
    }

    pub(super) fn taken(&self) -> usize {
        self.taken
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .values()
            .sum()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(theirs) = taken.get_mut(&self.address) {
            *theirs -= 1;
            if *theirs == 0 {
                taken.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_address_gets_half_the_slots_and_loopback_all() {
        let limit = ClientLimit::new(4);
        let take = |from: &str| limit.take(from.parse().expect("an address"));
        let first = [take("10.0.0.1"), take("::ffff:10.0.0.1")];
        assert!(first.iter().all(Option::is_some));
        assert!(
            take("10.0.0.1").is_none(),
            "one address may use only half of the slots"
        );

        let others = [take("10.0.0.2"), take("2001:db8::1")];
        assert!(
            others.iter().all(Option::is_some) && take("10.0.0.3").is_none(),
            "all slots should be in use"
        );

        drop(others);
        assert!(
            take("10.0.0.3").is_some(),
            "released slots should be available"
        );

        drop(first);
        let own: Vec<Option<Permit>> = (0..5).map(|_| take("127.0.0.1")).collect();
        assert_eq!((own.iter().flatten().count(), limit.taken()), (4, 4));
        drop(own);
        assert_eq!(limit.taken(), 0);
    }
}
