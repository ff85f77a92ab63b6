//! The `application_name` under which a standby leader connects to its source.
//!
//! PostgreSQL tells synchronous standbys apart by that name alone. Under the name of one of the source's own standbys, the standby leader would
//! confirm commits in its place, and a failover at the source would lose them.

use howdah_core::types::MemberName;
use serde_json::{Map, Value};

use super::{Config, value};

/// The key of the dynamic configuration that holds a chosen name.
pub const KEY: &str = "standby_cluster.application_name";

/// A name that no member of any cluster has, because a member's name is part of a key of the store.
#[must_use]
pub fn distinct(owner: &str) -> String {
    format!("standby/{owner}")
}

/// The name of the member `me` under the dynamic configuration `document`. Outside the production mode it is the member's, as in Patroni.
#[must_use]
pub fn of(config: &Config, document: &Map<String, Value>, me: &MemberName) -> String {
    let chosen = value::at(document, KEY).filter(|it| value::is_truthy(it));
    let by_default =
        (config.production.as_ref()).map(|_| distinct(&format!("{me}/{}", config.scope)));
    let name = chosen.map(value::text).or(by_default);
    let name = name.and_then(|it| MemberName::new(it).ok());
    name.as_ref().unwrap_or(me).application_name().into_owned()
}

/// The default names of this member and of the listed ones, each of which may come to lead.
#[must_use]
pub fn of_members(config: &Config) -> Vec<String> {
    let production = config.production.iter();
    let listed = production.flat_map(|it| it.members.iter().map(|host| it.name_of(host)));
    let members = listed
        .filter_map(|it| MemberName::new(it).ok())
        .chain([config.name.clone()]);
    members.map(|it| of(config, &Map::new(), &it)).collect()
}
