//! Divides the server's connections among the poolers, and each pooler's share among its pools. This module is pure.
//!
//! PgBouncer limits each pair of user and database, but not their sum. So the router holds a pooler to its share, and the size of the pools is
//! lowered until every pool gets a part of it.

/// The poolers together leave one in this many connections to the router's clients, the agent and the operator.
const SPARED_DIVISOR: u32 = 5;
/// The size of the pool in which users are looked up.
pub(super) const LOOKUP_POOL_SIZE: u32 = 2;
/// The connections of a share that no application's pool gets: those for looking up users, and one for a cancel request.
const OWN_CONNECTIONS: u32 = LOOKUP_POOL_SIZE + 1;

/// What an application's pool uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PoolUse {
    pub(super) servers: u32,
    /// Clients wait for it, or it is full.
    pub(super) wants_more: bool,
}

/// The server connections of one pooler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Share(pub(super) u32);

impl Share {
    /// `connections` is what the server admits of ordinary roles.
    pub(super) fn of(connections: u32, poolers: u32) -> Share {
        let pooled = connections - connections.div_ceil(SPARED_DIVISOR);
        Share((pooled / poolers.max(1)).max(OWN_CONNECTIONS + 1))
    }

    /// The largest size, up to `configured`, with which all pools fit. Returns `None` if there are more pools than connections.
    pub(super) fn pool_size(self, configured: u32, pools: &[PoolUse]) -> Option<u32> {
        let room = self.0 - OWN_CONNECTIONS;
        let taken = |pool: &PoolUse, size| match pool.wants_more {
            true => size,
            false => pool.servers.min(size),
        };
        let fits = |size: &u32| pools.iter().map(|pool| taken(pool, *size)).sum::<u32>() <= room;
        (1..=configured.min(room)).rev().find(fits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_pools_divide_what_the_quiet_ones_leave() {
        let pool = |servers, wants_more| PoolUse {
            servers,
            wants_more,
        };
        let share = Share::of(97, 3);
        assert_eq!(share, Share(25));
        let size = |pools: &[PoolUse]| share.pool_size(20, pools);
        assert_eq!(size(&[]), Some(20));
        assert_eq!(size(&[pool(20, true), pool(1, false)]), Some(20));
        assert_eq!(size(&[pool(20, true), pool(2, true)]), Some(11));
        assert_eq!(
            size(&[pool(11, true), pool(11, true), pool(4, false)]),
            Some(9)
        );
        assert_eq!(size(&[pool(1, true); 22]), Some(1));
        assert_eq!(size(&[pool(1, true); 23]), None);
        assert_eq!(share.pool_size(500, &[]), Some(22));
        assert_eq!(Share::of(0, 0).pool_size(20, &[]), Some(1));
    }
}
