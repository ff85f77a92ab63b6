//! The table of stores. Configuration, the command line, the test cluster and error messages all take their list of stores from here.
//!
//! To add a store:
//!
//! 1. Implement `Dcs` and `Backend` in a new module of `stores`, after `member/dcs/memory.rs`. Override `guarantees_full_ttl` if the store can end
//!    a lease early, and `lists_silent_members` if its member documents do not expire. `ha/writing/death.rs`, which replaces a leader whose container has
//!    ended, needs a `Leader::session` that changes when a member restarts.
//! 2. Give it a feature in `stores/Cargo.toml` and the top-level `Cargo.toml`. Add that to `all-stores` in both, and to the lists in the Makefile and
//!    `tests/support/lint/features.sh`.
//! 3. Add a row below. The compiler then asks for a `DcsSection` and the function that reads it (`config/stores.rs`), and for the call that
//!    opens it (`stores/open.rs`).
//! 4. Describe its keys in `config/variables/stores.rs`, which gives them variables and puts them in the manual.
//! 5. Write a `Backend` for it and register that in `tests/containers/dcs/main.rs`. Besides the shared suite, it needs its own cases for server
//!    failures, or a reason in `reason_not_applicable` of `tests/containers/dcs/server_faults.rs`.

use AddressKeys::{Host, Hosts, HostsAndPort};

/// Declares [`StoreKind`] and [`STORES`] from the same rows, so that neither can miss a store.
macro_rules! stores {
    ($($kind:ident, $section:literal, $url:expr;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum StoreKind {
            $($kind),*
        }

        /// Every store. If several are configured with a file, the first one wins (spec/configuration.md §3.7). With variables alone, that is an
        /// error.
        pub const STORES: &[StoreRow] = &[$(StoreRow {
            kind: StoreKind::$kind,
            section: $section,
            url: $url,
        }),*];

        /// The top-level configuration key of each store, in the order of [`STORES`].
        pub(crate) const STORE_SECTIONS: &[&str] = &[$($section),*];
    };
}

stores! {
    // kind     section       --dcs-url
    Consul,     "consul",     Some((8500, Host));
    Etcd,       "etcd",       Some((2379, Host));
    Etcd3,      "etcd3",      Some((2379, Host));
    Exhibitor,  "exhibitor",  Some((8181, HostsAndPort));
    Kubernetes, "kubernetes", None;
    Raft,       "raft",       None;
    Zookeeper,  "zookeeper",  Some((2181, Hosts));
}

#[derive(Debug)]
pub struct StoreRow {
    pub kind: StoreKind,
    /// The store's top-level key in the configuration, and its scheme in `--dcs-url`.
    pub section: &'static str,
    /// The default port and the keys that take the address, if `patronictl --dcs-url` accepts the store.
    pub url: Option<(u16, AddressKeys)>,
}

/// The keys in which a store's section takes the address of a server.
#[derive(Debug, Clone, Copy)]
pub enum AddressKeys {
    /// `host` is `host:port`.
    Host,
    /// `hosts` is a list of `host:port`.
    Hosts,
    /// `hosts` is a list of names, and `port` applies to all of them.
    HostsAndPort,
}

impl StoreKind {
    #[must_use]
    pub fn row(self) -> &'static StoreRow {
        &STORES[self as usize]
    }
}

impl StoreRow {
    /// The prefix of the store's environment variables, such as `PATRONI_ETCD3_`.
    #[must_use]
    pub fn variable_prefix(&self) -> String {
        format!("PATRONI_{}_", self.section.to_uppercase())
    }
}
