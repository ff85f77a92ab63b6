//! `rejoin` (not in Patroni): makes the waiting member on this host give up its store, and join the cluster that other listed members serve.

use clap::Args;
use howdah_core::member_state::MemberState;
use howdah_stores::StoreDisk;

use super::alone::{call_roll, is_picked_up, unwritable};
use super::{Done, Session, error, settings};

#[derive(Debug, Args)]
pub(super) struct Rejoin {
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

impl Session<'_> {
    pub(super) async fn rejoin(&mut self, arguments: Rejoin) -> Done {
        let config = settings::load(&self.arguments, None, self.environment)?;
        let Some((disk, roll)) = StoreDisk::of(&config).zip(call_roll(&config).await?) else {
            return error(
                "this is not a member in the production mode with the embedded store; run the command on the member that waits",
            );
        };
        let Some(store) = roll.own.store.as_ref().filter(|it| !it.is_open) else {
            return error(
                "nothing was changed, because this member does not wait beside another cluster; start it if it is stopped",
            );
        };
        let is_related = |it: &MemberState| roll.own.database()?.is_related_to(it.database()?);
        let can_be_joined = |it: &MemberState| {
            it.serves() && !it.holds(&store.identity) && is_related(it) != Some(false)
        };
        let Some(hosts) = roll.hosts(|it| it.is_some_and(can_be_joined)).any() else {
            return error(
                "nothing was changed, because no listed member serves this database in another cluster; start the members to join",
            );
        };
        self.screen.line(&format!(
            "This member will join the cluster of {hosts} as a replica. If its data has commits that the cluster lacks, it is set aside and kept."
        ))?;
        if !arguments.force {
            self.screen
                .confirm_or("Join that cluster?", "Nothing was changed")?;
        }
        let notes = disk.notes();
        notes
            .request_rejoin(&store.identity)
            .map_err(|it| unwritable(&it))?;
        if !is_picked_up(|| notes.is_rejoin_requested(&store.identity)).await {
            notes.cancel_rejoin().map_err(|it| unwritable(&it))?;
            return error(
                "nothing was changed, because this member has not taken the request; its log says what it waits for",
            );
        }
        self.screen.line("This member joins the cluster.")
    }
}
