//! The keepalive settings of a server whose clients come through other members. A member's host that dies must not leave their locks for two hours.

use howdah_config::server_files;
use howdah_postgres::Settings;
use howdah_postgres::files::params::Parameters;
use howdah_support::silent_peers::Keepalive;

/// Whether the user has chosen one of the settings in the server's own files, which the generated file would hide.
pub(super) fn are_in_files(settings: &Settings, custom_conf: Option<&str>) -> bool {
    let (directory, base) = (&settings.config_dir, &settings.config_base_name);
    let all = server_files::of_member(&settings.data_dir, directory, base, custom_conf);
    all.iter()
        .any(|it| Keepalive::PARAMETERS.contains(&it.name.as_str()))
}

/// Adds the defaults, unless one of the settings is configured.
pub(super) fn add_defaults(parameters: &mut Parameters) {
    if Keepalive::PARAMETERS
        .iter()
        .all(|name| parameters.get(name).is_none())
    {
        for (name, value) in Keepalive::PARAMETERS
            .into_iter()
            .zip(Keepalive::OF_CLIENTS.values())
        {
            parameters.set(name, value);
        }
    }
}
