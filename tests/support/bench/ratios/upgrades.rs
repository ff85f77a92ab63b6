//! A major upgrade of three members with many tables.

use super::{PLAIN_SERVER, machine, script, tables, timed};
use crate::docker::{Lab, image_with_older};
use crate::report::Report;
use crate::upgrade::of_three_members;

pub(super) fn measure(report: &mut Report, _runs: usize) {
    for count in [500, 5000] {
        let fill = format!("export PGUSER=postgres; {}", tables(count));
        let (ours, said) = of_three_members(&fill, "true");
        let lab = Lab::new("bench-upgrade");
        let peer = machine(&lab, "peer", &image_with_older(17), &[]);
        let old = "/usr/lib/postgresql/15/bin";
        script(
            &peer,
            &format!("initdb -kU postgres new; export PATH={old}:$PATH; {PLAIN_SERVER}; {fill}"),
        );
        let theirs = timed(
            &peer,
            &format!(
                "{old}/pg_ctl -sw stop; pg_upgrade --link -j$(nproc) -b {old} -d $PGDATA -D new; pg_ctl -swD new -l /tmp/log start"
            ),
        );
        let what =
            format!("an upgrade with {count} tables and two standbys, time without a commit");
        report.ratio(&what, "s", "`pg_upgrade --link` alone", &[[ours, theirs]]);
        let expected = said
            .split_once("for about ")
            .unwrap()
            .1
            .split(' ')
            .next()
            .unwrap();
        report.ratio(
            "the pause that its check expects",
            "s",
            "the pause",
            &[[expected.parse().unwrap(), ours]],
        );
    }
}
