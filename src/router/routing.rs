//! Where connections go. The choice is made in [`howdah_member::routing`], which the simulator runs too.

use crate::pooler::Primary;

pub(super) use howdah_member::routing::{
    Backend, Port, Routes, RoutingState, Rules, STORE_KEY, is_loopback_name,
};

/// The state of the primary that these routes lead to, for the pooler.
pub(super) fn primary(state: &RoutingState, routes: &Routes) -> Primary {
    match &routes.primary {
        _ if routes.is_partitioned => Primary::Partitioned,
        _ if state.is_primary_draining(routes) => Primary::Drains,
        Some(_) => Primary::Serves,
        None => Primary::Absent,
    }
}

#[cfg(test)]
mod tests;
