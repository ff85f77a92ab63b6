//! Reads the state of the data directory in one pass, beside the loop.

use std::path::{Path, PathBuf};

use howdah_core::ha::observation::{Control, Directory, Unusable};
use howdah_core::types::{MemberName, PgVersion, Revision, SystemId, Timeline};
use howdah_postgres::Settings;
use howdah_postgres::control::{self, ControlData};
use howdah_postgres::directory::{
    self, Contents, former_primary, left_behind, promotion, receive_stop,
};
use howdah_postgres::process::Postmaster;
use howdah_postgres::protocol::ready::{self, Readiness};
use howdah_postgres::upgrade::marks;
use tokio::runtime::Handle;

use super::postmaster::Server;

/// The data directory at one moment.
#[derive(Debug, Clone)]
pub(in crate::host) struct Files {
    /// The disk has answered at least once.
    pub(in crate::host) seen: bool,
    pub(in crate::host) directory: Directory,
    /// The path of the directory without links, as `/proc` shows it.
    pub(in crate::host) real_path: PathBuf,
    pub(in crate::host) control: Option<ControlData>,
    /// The major version of the data.
    pub(in crate::host) major: Option<PgVersion>,
    /// The system identifier that the data had before a major upgrade.
    pub(in crate::host) succeeds: Option<SystemId>,
    /// The data was upgraded, and no server has been started on it since.
    pub(in crate::host) unused: bool,
    pub(in crate::host) unusable: Option<Unusable>,
    pub(in crate::host) is_left_behind: bool,
    /// The last server was started without subscriptions and scheduled jobs.
    pub(in crate::host) is_quiet: bool,
    /// A copy that was set aside, and may hold acknowledged commits which the cluster lacks.
    pub(in crate::host) kept: Option<PathBuf>,
    /// The timeline on which this member was a primary, if it has since been started for reads only.
    pub(in crate::host) was_primary_on: Option<Timeline>,
    /// The last timeline that was opened in the data's history, and the member that opened it.
    pub(in crate::host) opener: Option<(Timeline, MemberName)>,
    /// The timeline of the data's last primary, if its commits waited for no standby.
    pub(in crate::host) asynchronous_on: Option<Timeline>,
    /// Recovery is configured.
    pub(in crate::host) standby: bool,
    /// The standby was told to leave recovery, by this agent or an earlier one.
    pub(in crate::host) promoting: bool,
    /// The revision of `sync` under which the standby stopped receiving.
    pub(in crate::host) receive_stop: Option<Revision>,
    /// The postmaster that runs in this directory.
    pub(in crate::host) postmaster: Option<Postmaster>,
    /// The readiness of the postmaster, or `None` if it is still starting or there is none.
    pub(in crate::host) readiness: Option<Readiness>,
}

impl Files {
    /// The state before the disk has answered for the first time.
    pub(in crate::host) fn unknown() -> Files {
        Files {
            seen: false,
            real_path: PathBuf::new(),
            directory: Directory::Inaccessible("its disk does not answer".to_owned()),
            control: None,
            major: None,
            succeeds: None,
            unused: false,
            unusable: None,
            is_left_behind: false,
            is_quiet: false,
            kept: None,
            was_primary_on: None,
            opener: None,
            asynchronous_on: None,
            standby: false,
            promoting: false,
            receive_stop: None,
            postmaster: None,
            readiness: None,
        }
    }

    /// Whether the directory holds a base backup that has yet to be recovered.
    pub(in crate::host) fn has_backup_label(&self) -> bool {
        match &self.directory {
            Directory::Present { control, .. } => control.is_some_and(|it| it.backup_label),
            Directory::Empty | Directory::Inaccessible(_) => false,
        }
    }

    /// Reads the data directory. Call it on a thread that may block on the disk.
    pub(in crate::host) fn look(
        runtime: &Handle,
        settings: &Settings,
        me: &MemberName,
        server: &Server,
    ) -> Files {
        let data_dir = &settings.data_dir;
        let postmaster = server.find(settings);
        let (directory, control) = runtime.block_on(inspect_directory(settings));
        let look = postmaster.as_ref().map(|it| ready::now(settings, it));
        Files {
            seen: true,
            real_path: std::fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.clone()),
            directory,
            control,
            major: directory::major_version(data_dir),
            succeeds: marks::predecessor(data_dir),
            unused: marks::is_unused(data_dir),
            unusable: directory::unusable::read(data_dir),
            is_left_behind: left_behind::is_marked(data_dir),
            is_quiet: howdah_postgres::upkeep::copies::was_started_quiet(data_dir),
            kept: left_behind::kept(data_dir),
            was_primary_on: former_primary::read(data_dir, me),
            opener: former_primary::read_opener(data_dir),
            asynchronous_on: former_primary::read_asynchronous(data_dir),
            standby: directory::is_standby(data_dir),
            promoting: promotion::is_pending(data_dir),
            receive_stop: receive_stop::read(data_dir),
            readiness: look.and_then(|look| runtime.block_on(look)),
            postmaster,
        }
    }
}

pub(in crate::host) async fn inspect_directory(
    settings: &Settings,
) -> (Directory, Option<ControlData>) {
    let data_dir = &settings.data_dir;
    let control = match howdah_postgres::operations::observe(data_dir) {
        Err(error) => return (Directory::Inaccessible(error.to_string()), None),
        Ok(Contents::Empty | Contents::Incomplete(_)) => return (Directory::Empty, None),
        Ok(Contents::Unrecognised) => None,
        Ok(Contents::Cluster(_)) => match control::read(settings).await {
            Ok(control) => Some(control),
            Err(error) => {
                tracing::debug!("{error}");
                None
            }
        },
    };
    let directory = Directory::Present {
        system_id: control.as_ref().map(system_id_of),
        control: control.as_ref().map(|control| facts_of(control, data_dir)),
    };
    (directory, control)
}

fn system_id_of(control: &ControlData) -> SystemId {
    control.system_id.clone()
}

fn facts_of(control: &ControlData, data_dir: &Path) -> Control {
    Control {
        state: control.state,
        timeline: control.latest_timeline(),
        checkpoint: control.checkpoint,
        backup_label: data_dir.join("backup_label").exists(),
    }
}
