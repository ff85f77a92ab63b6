//! What the core remembers between decisions. Each group of concerns defines its part in its own `memory.rs`, and only that group can reach the
//! fields. The group's `remember` clears entries that no longer apply.

use super::election::memory::ElectionMemory;
use super::facts::memory::MembersMemory;
use super::health::memory::HealthMemory;
use super::history::memory::HistoryMemory;
use super::lifecycle::memory::LifecycleMemory;
use super::planned::memory::PlannedMemory;
use super::roles::memory::RolesMemory;
use super::sync::memory::SyncMemory;
use super::writing::memory::WritingMemory;

pub(super) use super::lifecycle::memory::Bootstrap;

/// What the core remembers between decisions. The agent stores it and passes it back, and reads it only through its methods.
///
/// Losing it in a restart of the agent costs time, never safety. Everything that safety needs can be read again from the store, the control file
/// and the configuration on disk.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Memory {
    pub(super) facts: MembersMemory,
    pub(super) sync: SyncMemory,
    pub(super) history: HistoryMemory,
    pub(super) writing: WritingMemory,
    pub(super) planned: PlannedMemory,
    pub(super) health: HealthMemory,
    pub(super) election: ElectionMemory,
    pub(super) lifecycle: LifecycleMemory,
    pub(super) roles: RolesMemory,
}
