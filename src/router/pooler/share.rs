//! Decides how many server connections a pooler may have, and how large its pools may be. This module is pure.
//!
//! PgBouncer limits each pair of user and database, but not their sum, and no pool gives a connection to another. So the router limits the sum, and
//! the largest pools are made smaller once the server is nearly full.

use howdah_config::Pooler;

/// The poolers leave one in this many connections free, for the router's clients, the agent and the operator.
const SPARED_DIVISOR: u32 = 5;
/// The size of the pool in which users are looked up.
pub(super) const LOOKUP_POOL_SIZE: u32 = 2;
/// The router lets one connection more through than the pools may have. PgBouncer may have begun a login before its pool was made smaller, and sends
/// no cancel request until that has ended.
const LATE_LOGIN: u32 = 1;
/// The connections that a pooler has besides those of its pools.
const OWN_CONNECTIONS: u32 = LOOKUP_POOL_SIZE + LATE_LOGIN;
/// In session mode, the most connections that a pooler opens before it counts the server's again.
pub(super) const MAX_STEP: u32 = 8;

/// What an application's pool uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PoolUse {
    /// Its connections that have logged in.
    pub(super) servers: u32,
    /// Its clients that wait for one.
    pub(super) waiting: u32,
    /// A cancel request waits until a login of this pool has ended.
    pub(super) cancels_after_login: bool,
}

/// What a pooler knows of the server's connections.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Usage {
    /// What the server admits of ordinary roles.
    pub(super) connections: u32,
    pub(super) poolers: u32,
    /// The pools that have a connection or want one.
    pub(super) pools: Vec<PoolUse>,
    /// The server's connections outside these pools, if they have been counted.
    pub(super) others: Option<u32>,
}

impl Usage {
    pub(super) fn held(&self) -> u32 {
        self.pools.iter().map(|it| it.servers).sum()
    }

    pub(super) fn share(&self, pooler: &Pooler) -> Share<'_> {
        let is_session_mode = pooler.is_session_mode();
        let given = pooler.is_size_given.then_some(pooler.size);
        Share {
            usage: self,
            is_session_mode,
            size: match is_session_mode {
                true => given.unwrap_or(self.pooled().max(1)),
                false => pooler.size,
            },
            promised: given.unwrap_or(1),
        }
    }

    fn pooled(&self) -> u32 {
        self.connections - self.connections.div_ceil(SPARED_DIVISOR)
    }

    /// What the pools may have with half of the spared connections.
    fn left_in_need(&self) -> u32 {
        self.left_of(self.pooled().midpoint(self.connections))
    }

    fn left_of(&self, connections: u32) -> u32 {
        (self.others).map_or(0, |others| {
            connections.saturating_sub(others + OWN_CONNECTIONS)
        })
    }
}

/// One pooler's part in the server's connections.
pub(super) struct Share<'a> {
    usage: &'a Usage,
    /// No connection is given back while its client stays, so none is assured to anyone.
    is_session_mode: bool,
    /// The size of a pool while the server has room.
    size: u32,
    /// In transaction mode, one pool gets this many in any case.
    promised: u32,
}

impl Share<'_> {
    /// Whether the pools want so much that it matters what others use.
    pub(super) fn needs_count(&self) -> bool {
        self.demand(u32::MAX) > self.assured()
    }

    /// The largest size with which all pools fit. Returns `None` if they do not even with one connection each.
    pub(super) fn pool_size(&self) -> Option<u32> {
        let room = self.room();
        let sizes = std::iter::once(self.size).chain((1..=self.size.min(room)).rev());
        sizes.into_iter().find(|size| self.demand(*size) <= room)
    }

    /// Whether a client waits until another one disconnects.
    pub(super) fn has_blocked_clients(&self) -> bool {
        let can_have = self.room().min(self.demand(self.size));
        self.is_session_mode
            && self.usage.others.is_some()
            && self.demand(u32::MAX) > can_have.max(self.usage.held())
    }

    /// The most connections that the router lets through.
    pub(super) fn limit(&self) -> u32 {
        let (held, room) = (self.usage.held(), self.room());
        // Other poolers may be reaching for the same free connections.
        let mut step = room.saturating_sub(held).div_ceil(self.poolers());
        if self.is_session_mode {
            step = step.min(self.demand(self.size) - held).min(MAX_STEP);
        }
        let mut limit = room.min(held + step).max(self.assured());
        // Long transactions give nothing back, however small their pools are made.
        let pools = self.usage.pools.iter();
        let starved: u32 = pools.map(|it| u32::from(it.servers == 0)).sum();
        if starved > 0 {
            limit = limit.max(self.room_for_firsts().min(held + starved));
        }
        // A login that the router holds up must get through, or the pool's cancel requests never do.
        if self.usage.pools.iter().any(|it| it.cancels_after_login) {
            limit = limit.max(self.usage.left_in_need().min(held));
        }
        limit + LATE_LOGIN
    }

    fn poolers(&self) -> u32 {
        self.usage.poolers.max(1)
    }

    /// The connections that pools of this size would have.
    fn demand(&self, size: u32) -> u32 {
        let kept = |it: &PoolUse| if self.is_session_mode { it.servers } else { 0 };
        let pools = self.usage.pools.iter();
        pools
            .map(|it| size.min(it.servers + it.waiting).max(kept(it)))
            .sum()
    }

    /// What the pools may have whatever others use.
    fn assured(&self) -> u32 {
        if self.is_session_mode {
            return 0;
        }
        let equal = (self.usage.pooled() / self.poolers()).saturating_sub(OWN_CONNECTIONS);
        equal.max(self.promised)
    }

    /// How far the pools' first connections may go. They get half of the spared ones, unless the pools must take turns even then.
    fn room_for_firsts(&self) -> u32 {
        let room = self.usage.left_in_need();
        match !self.is_session_mode && self.demand(1) <= room {
            true => room,
            false => 0,
        }
    }

    /// What the pools may have together.
    fn room(&self) -> u32 {
        let left = self.usage.left_of(self.usage.pooled());
        if self.is_session_mode {
            return left.saturating_sub((self.poolers() - 1) * LATE_LOGIN);
        }
        let first = self.demand(1).min(self.room_for_firsts());
        self.assured().max(left).max(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One of three poolers, with `max_connections = 100`. Each pool has its connections and its waiting clients.
    fn usage(pools: &[(u32, u32)], others: u32) -> Usage {
        Usage {
            connections: 97,
            poolers: 3,
            pools: pools
                .iter()
                .map(|&(servers, waiting)| PoolUse {
                    servers,
                    waiting,
                    cancels_after_login: false,
                })
                .collect(),
            others: Some(others),
        }
    }

    fn pooler(mode: &str, size: Option<u32>) -> Pooler {
        Pooler {
            listen: None,
            password: None,
            size: size.unwrap_or(20),
            is_size_given: size.is_some(),
            max_connections: 1000,
            parameters: [("pool_mode".to_owned(), mode.to_owned())].into(),
        }
    }

    /// The pool size, and the limit without the late login.
    fn outcome(usage: &Usage, pooler: &Pooler) -> (Option<u32>, u32) {
        let share = usage.share(pooler);
        (share.pool_size(), share.limit() - LATE_LOGIN)
    }

    fn shared(pools: &[(u32, u32)], others: u32) -> (Option<u32>, u32) {
        outcome(&usage(pools, others), &pooler("transaction", None))
    }

    #[test]
    fn nothing_is_limited_while_the_server_has_room() {
        let pooler = pooler("transaction", None);
        assert!(!usage(&[(20, 0)], 0).share(&pooler).needs_count());
        let tenants = [vec![(1, 0); 22], vec![(0, 1); 18]].concat();
        assert_eq!(shared(&tenants, 6), (Some(20), 40));
        let (size, limit) = shared(&[(20, 100), (20, 100), (5, 0)], 6);
        assert!(size == Some(20) && limit > 45);
    }

    #[test]
    fn busy_poolers_leave_a_fifth_free() {
        for held in [0, 10, 22] {
            let (_, limit) = shared(&[(held, 100), (1, 100)], 2 * held + 8);
            // Each pooler rounds its part up.
            assert!(limit + OWN_CONNECTIONS <= 77_u32.div_ceil(3), "{held}");
        }
        assert_eq!(shared(&[(20, 9), (20, 9), (2, 0)], 50).0, Some(11));
    }

    #[test]
    fn a_pool_gets_its_first_connection_from_the_spared_ones() {
        assert_eq!(shared(&[(24, 9), (0, 1)], 55).1, 25);
        assert_eq!(shared(&[(1, 1); 75], 6).0, Some(1));
    }

    #[test]
    fn a_login_ahead_of_a_cancel_request_gets_one_of_half_the_spared_connections() {
        let limit = |others, cancels_after_login| {
            let mut usage = usage(&[(60, 5)], others);
            usage.pools[0].cancels_after_login = cancels_after_login;
            usage.share(&pooler("session", None)).limit()
        };
        assert!(limit(20, false) <= 60);
        assert_eq!(limit(20, true), 61);
        assert!(limit(30, true) <= 60);
    }

    #[test]
    fn pools_that_take_turns_leave_a_fifth_free() {
        let crowd = [vec![(1, 0); 68], vec![(0, 1); 132]].concat();
        assert_eq!(shared(&crowd, 6), (None, 77 - 6 - OWN_CONNECTIONS));
    }

    #[test]
    fn a_size_that_the_user_has_set_is_assured_only_in_transaction_mode() {
        let usage = usage(&[(0, 50)], 64);
        let of = |mode| outcome(&usage, &pooler(mode, Some(30)));
        assert_eq!(of("transaction"), (Some(30), 30));
        assert_eq!(of("session").0, Some(8));
    }

    /// The poolers take what their limits allow, in the worst order: each acts on a count that the others have outdated.
    #[test]
    fn sessions_get_four_fifths_through_any_number_of_poolers() {
        const OTHERS: u32 = 5;
        let pooler = pooler("session", None);
        for clients in [[200, 0, 0], [70, 70, 60], [3, 190, 7]] {
            let mut held = [0; 3];
            for _ in 0..50 {
                let all = held.iter().sum::<u32>() + OTHERS;
                held = [0, 1, 2].map(|at| {
                    let usage = usage(&[(held[at], clients[at] - held[at])], all - held[at]);
                    let limit = usage.share(&pooler).limit();
                    limit.clamp(held[at], clients[at])
                });
            }
            assert!((66..=77 - OTHERS).contains(&held.iter().sum()), "{held:?}");
        }
    }

    #[test]
    fn a_client_that_only_waits_for_its_login_is_not_blocked() {
        let is_blocked = |pools: &[(u32, u32)], others, mode, size| {
            let usage = usage(pools, others);
            usage.share(&pooler(mode, size)).has_blocked_clients()
        };
        assert!(!is_blocked(&[(30, 20)], 5, "session", None));
        assert!(!is_blocked(&[(30, 0)], 60, "session", None));
        assert!(!is_blocked(&[(20, 200)], 5, "transaction", None));
        assert!(is_blocked(&[(30, 1)], 60, "session", None));
        assert!(is_blocked(&[(10, 1)], 5, "session", Some(10)));
    }
}
