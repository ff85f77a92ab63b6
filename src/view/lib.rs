//! What a member publishes about itself, and the forms in which users see it. The host fills it in, and the API and the commands read it.

use howdah_backup as backup;
use howdah_config as config;
use howdah_core::{cluster, ha, lease, member_state, slots, types};
use howdah_init as init;
use howdah_member::{mutex, timestamps};
use howdah_postgres as postgres;
use howdah_stores as stores;
use howdah_support as support;

pub mod documents;
pub mod node;
pub mod page;
pub mod production;
pub mod readings;
pub mod restart;
pub mod space;
pub mod topology;
pub mod upgrade;

pub use howdah_moving::report as moving;
