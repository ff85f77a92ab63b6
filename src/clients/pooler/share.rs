//! Decides how many server connections a pooler may have, and how large its pools may be. This module is pure.
//!
//! PgBouncer limits each pair of user and database, but not their sum, and no pool gives a connection to another. So the router limits the sum, and
//! the largest pools are made smaller once the server is nearly full.

/// The poolers leave one in this many connections free, for the router's clients, the agent and the operator.
const SPARED_DIVISOR: u32 = 5;
/// The size of the pool in which users are looked up.
pub(super) const LOOKUP_POOL_SIZE: u32 = 2;
/// The connections that no application's pool gets: those for looking up users, and one for a cancel request.
const OWN_CONNECTIONS: u32 = LOOKUP_POOL_SIZE + 1;

/// What an application's pool uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PoolUse {
    /// Its connections that have logged in.
    pub(super) servers: u32,
    /// Its clients that wait for one.
    pub(super) waiting: u32,
}

/// One pooler's part in the server's connections.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Share {
    /// What the server admits of ordinary roles.
    pub(super) connections: u32,
    pub(super) poolers: u32,
    /// The pool size that the user has set. One pool gets that in any case.
    pub(super) promised: Option<u32>,
    /// The pools that have a connection or want one.
    pub(super) pools: Vec<PoolUse>,
    /// The server's connections outside these pools, if they have been counted.
    pub(super) others: Option<u32>,
}

impl Share {
    pub(super) fn held(&self) -> u32 {
        self.pools.iter().map(|it| it.servers).sum()
    }

    /// Whether the pools want so much that it matters what others use.
    pub(super) fn needs_count(&self) -> bool {
        self.demand(u32::MAX) > self.assured()
    }

    /// The largest size, up to `configured`, with which all pools fit. Returns `None` if there are more pools than connections.
    pub(super) fn pool_size(&self, configured: u32) -> Option<u32> {
        let room = self.room();
        let sizes = std::iter::once(configured).chain((1..=configured.min(room)).rev());
        sizes.into_iter().find(|size| self.demand(*size) <= room)
    }

    /// The most connections that the router lets through.
    pub(super) fn limit(&self) -> u32 {
        let (held, room) = (self.held(), self.room());
        // Other poolers may be reaching for the same free connections.
        let step = room.saturating_sub(held).div_ceil(self.poolers.max(1));
        let mut limit = room.min(held + step).max(self.assured());
        // Long transactions give nothing back, however small their pools are made.
        let starved: u32 = self.pools.iter().map(|it| u32::from(it.servers == 0)).sum();
        if starved > 0 {
            limit = limit.max(self.room_for_firsts().min(held + starved));
        }
        limit + OWN_CONNECTIONS
    }

    fn demand(&self, size: u32) -> u32 {
        self.pools
            .iter()
            .map(|it| size.min(it.servers + it.waiting))
            .sum()
    }

    fn pooled(&self) -> u32 {
        self.connections - self.connections.div_ceil(SPARED_DIVISOR)
    }

    /// What the pools may have whatever others use.
    fn assured(&self) -> u32 {
        let equal = (self.pooled() / self.poolers.max(1)).saturating_sub(OWN_CONNECTIONS);
        equal.max(self.promised.unwrap_or(1))
    }

    fn left_of(&self, connections: u32) -> u32 {
        (self.others).map_or(0, |others| {
            connections.saturating_sub(others + OWN_CONNECTIONS)
        })
    }

    /// How far the pools' first connections may go. They get half of the spared ones, unless the pools must take turns even then.
    fn room_for_firsts(&self) -> u32 {
        let room = self.left_of(self.pooled().midpoint(self.connections));
        if self.demand(1) <= room { room } else { 0 }
    }

    /// What the pools may have together.
    fn room(&self) -> u32 {
        let first = self.demand(1).min(self.room_for_firsts());
        self.assured().max(self.left_of(self.pooled())).max(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One of three poolers, with `max_connections = 100`. Each pool has its connections and its waiting clients.
    fn share(pools: &[(u32, u32)], others: u32) -> Share {
        Share {
            connections: 97,
            poolers: 3,
            promised: None,
            pools: pools
                .iter()
                .map(|&(servers, waiting)| PoolUse { servers, waiting })
                .collect(),
            others: Some(others),
        }
    }

    #[test]
    fn nothing_is_limited_while_the_server_has_room() {
        assert!(!share(&[(20, 0)], 0).needs_count());
        let tenants = share(&[vec![(1, 0); 22], vec![(0, 1); 18]].concat(), 6);
        assert_eq!((tenants.pool_size(20), tenants.limit()), (Some(20), 43));
        let busy = share(&[(20, 100), (20, 100), (5, 0)], 6);
        assert_eq!(busy.pool_size(20), Some(20));
        assert!(busy.limit() > 45 + OWN_CONNECTIONS);
    }

    #[test]
    fn busy_poolers_leave_a_fifth_free() {
        for held in [0, 10, 22] {
            let each = share(&[(held, 100), (1, 100)], 2 * held + 8);
            // Each pooler rounds its part up.
            assert!(each.limit() <= 77_u32.div_ceil(3), "{each:?}");
        }
        assert_eq!(
            share(&[(20, 9), (20, 9), (2, 0)], 50).pool_size(20),
            Some(11)
        );
    }

    #[test]
    fn a_pool_gets_its_first_connection_from_the_spared_ones() {
        assert_eq!(share(&[(24, 9), (0, 1)], 55).limit(), 25 + OWN_CONNECTIONS);
        assert_eq!(share(&[(1, 1); 75], 6).pool_size(20), Some(1));
    }

    #[test]
    fn pools_that_take_turns_leave_a_fifth_free() {
        let crowd = share(&[vec![(1, 0); 68], vec![(0, 1); 132]].concat(), 6);
        assert_eq!((crowd.pool_size(20), crowd.limit()), (None, 77 - 6));
    }

    #[test]
    fn a_size_that_the_user_has_set_wins() {
        let share = Share {
            promised: Some(30),
            ..share(&[(0, 50)], 64)
        };
        assert_eq!((share.pool_size(30), share.limit()), (Some(30), 33));
    }
}
