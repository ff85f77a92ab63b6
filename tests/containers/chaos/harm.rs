//! Injects faults and repairs them.

use std::time::Duration;

use testkit::members::Member as _;

use crate::docker::{Container, docker, try_docker};
use crate::field::{Field, INODES};
use crate::plan::{Fault, Harm, Target};

/// A crash loop continues while this file exists in the container.
const CRASHING: &str = "/tmp/crashing";

/// A fault and the containers that it affects.
#[derive(Clone)]
pub(crate) struct InjectedFault {
    pub(crate) fault: Fault,
    pub(crate) victims: Vec<Container>,
    /// Whether the fault targets the member that was the leader when the victims were chosen.
    pub(crate) hits_leader: bool,
}

impl InjectedFault {
    /// Resolves the fault's target to containers, using the members' current roles.
    pub(crate) fn aim(field: &Field, fault: Fault) -> Result<InjectedFault, String> {
        let leader = field.present_leader()?;
        let standbys = field.cluster.others(leader);
        let etcd = &field.cluster.servers;
        let victims = match fault.target {
            Target::Leader => vec![leader.container.clone()],
            Target::Standby(number) => vec![standbys[number].container.clone()],
            Target::Store(server) => match fault.harm {
                Harm::StoreServerKilled | Harm::StoreServerPaused => vec![etcd[server].clone()],
                Harm::StoreMajorityKilled => {
                    vec![
                        etcd[server].clone(),
                        etcd[(server + 1) % etcd.len()].clone(),
                    ]
                }
                _ => etcd.clone(),
            },
        };
        Ok(InjectedFault {
            fault,
            victims,
            hits_leader: fault.target == Target::Leader,
        })
    }

    pub(crate) fn describe(&self) -> String {
        let names: Vec<&str> = self
            .victims
            .iter()
            .map(|victim| victim.name.as_str())
            .collect();
        format!(
            "{} ({}{})",
            self.fault.harm.name(),
            names.join(", "),
            if self.hits_leader { ", leader" } else { "" }
        )
    }

    pub(crate) fn begin(&self, field: &Field) -> Result<(), String> {
        for victim in &self.victims {
            match self.fault.harm {
                Harm::AgentKilled => signal_agent(victim, "KILL")?,
                Harm::AgentFrozen => signal_agent(victim, "STOP")?,
                Harm::PostmasterKilled => signal_postmaster(victim, "KILL")?,
                Harm::PostmasterFrozen => signal_postmaster(victim, "STOP")?,
                Harm::ContainerKilled | Harm::StoreServerKilled | Harm::StoreMajorityKilled => {
                    victim.kill()
                }
                Harm::ContainerStopped => victim.stop(),
                Harm::ContainerPaused | Harm::StoreServerPaused | Harm::StorePaused => {
                    change("pause", victim)?
                }
                Harm::NodeCut => cut(field, victim, &Cut::AllButClients)?,
                Harm::NodeCutAndUnseen => cut(field, victim, &Cut::All)?,
                Harm::StoreCut => cut(field, victim, &Cut::From(&field.cluster.servers))?,
                Harm::PeersCut => cut(field, victim, &Cut::From(&members(field)))?,
                Harm::DiskFull => fill(field, victim, self.hits_leader)?,
                Harm::InodesUsedUp => {
                    let path = filler(victim);
                    field.disks.shell(&format!(
                        "mkdir {path} && cd {path} && seq {INODES} | xargs touch 2>/dev/null; true"
                    ))?;
                }
                Harm::SharedMemoryRemoved => drop(victim.shell("rm -f /dev/shm/PostgreSQL.*")?),
                Harm::BackendKilled => drop(victim.shell(&signal_titled("checkpointer", "KILL"))?),
                Harm::CrashLoop => {
                    let kill = signal_titled("walwriter", "KILL");
                    victim.shell(&format!("touch {CRASHING}; (while [ -e {CRASHING} ]; do {kill}; sleep 1; done) >/dev/null 2>&1 &"))?;
                }
                Harm::ReplayFrozen => drop(victim.shell(&signal_titled("startup", "STOP"))?),
                Harm::ReceiverFrozen => drop(victim.shell(&signal_titled("walreceiver", "STOP"))?),
                Harm::HelperFrozen => {
                    victim.shell(&signal_titled("logical replication launcher", "STOP"))?;
                    field.request_switchover(&victim.name);
                }
                Harm::PowerCut => {
                    victim.kill();
                    let files = format!("find /disks/{} -name postmaster.pid", victim.name);
                    field
                        .disks
                        .shell(&format!("{files} -exec truncate -s 0 {{}} +"))?;
                }
                Harm::StoreRestarted => (),
            }
        }
        if self.fault.harm == Harm::StoreRestarted {
            let mut args = vec!["restart", "-t", "0"];
            args.extend(self.victims.iter().map(|victim| victim.full.as_str()));
            try_docker(&args)?;
        }
        Ok(())
    }

    pub(crate) fn end(&self, field: &Field) -> Result<(), String> {
        for victim in &self.victims {
            match self.fault.harm {
                Harm::AgentKilled
                | Harm::PostmasterKilled
                | Harm::StoreRestarted
                | Harm::SharedMemoryRemoved
                | Harm::BackendKilled
                | Harm::ReplayFrozen
                | Harm::HelperFrozen => (),
                Harm::CrashLoop => drop(victim.shell(&format!("rm {CRASHING}"))?),
                Harm::ReceiverFrozen => drop(victim.shell(&signal_titled("walreceiver", "CONT"))?),
                Harm::AgentFrozen => signal_agent(victim, "CONT")?,
                // The postmaster may have been stopped meanwhile, and its pid file removed.
                Harm::PostmasterFrozen => drop(signal_postmaster(victim, "CONT")),
                Harm::ContainerKilled
                | Harm::PowerCut
                | Harm::ContainerStopped
                | Harm::StoreServerKilled
                | Harm::StoreMajorityKilled => victim.start(),
                Harm::ContainerPaused | Harm::StoreServerPaused | Harm::StorePaused => {
                    change("unpause", victim)?
                }
                Harm::NodeCut | Harm::NodeCutAndUnseen | Harm::StoreCut | Harm::PeersCut => {
                    victim.in_its_network("iptables -F INPUT; iptables -F OUTPUT")?;
                }
                Harm::DiskFull | Harm::InodesUsedUp => {
                    drop(field.disks.shell(&format!("rm -rf {}", filler(victim)))?)
                }
            }
        }
        field.find_addresses();
        Ok(())
    }
}

fn change(verb: &str, victim: &Container) -> Result<(), String> {
    try_docker(&[verb, &victim.full]).map(drop)
}

fn signal_agent(victim: &Container, signal: &str) -> Result<(), String> {
    victim
        .shell(&format!(
            "for pid in $(cat /proc/1/task/1/children); do \
             if [ \"$(readlink /proc/$pid/exe)\" = \"$(readlink /proc/1/exe)\" ]; then kill -{signal} $pid && exit; fi; done; exit 1"
        ))
        .map(drop)
}

fn signal_postmaster(victim: &Container, signal: &str) -> Result<(), String> {
    victim
        .shell(&format!(
            "kill -{signal} $(head -n 1 \"$PGDATA/postmaster.pid\")"
        ))
        .map(drop)
}

/// The script that signals the server's process with this title, if there is one.
fn signal_titled(title: &str, signal: &str) -> String {
    format!(
        "for file in $(grep -las '^postgres: demo: {title}' /proc/[0-9]*/cmdline); do pid=${{file#/proc/}}; kill -{signal} ${{pid%/*}}; done; true"
    )
}

fn members(field: &Field) -> Vec<Container> {
    field
        .cluster
        .nodes
        .iter()
        .map(|node| node.container.clone())
        .collect()
}

enum Cut<'a> {
    All,
    AllButClients,
    From(&'a [Container]),
}

/// Drops packets silently, like an unplugged cable. Established connections stay open at both ends.
fn cut(field: &Field, victim: &Container, from: &Cut<'_>) -> Result<(), String> {
    let mut rules = Vec::new();
    let mut both = |there: &str, back: &str, verdict: &str| {
        rules.push(format!("iptables -A INPUT {there} -j {verdict}"));
        rules.push(format!("iptables -A OUTPUT {back} -j {verdict}"));
    };
    if let Cut::From(others) = from {
        for other in others.iter().filter(|other| other.name != victim.name) {
            if let Some(ip) = other.ip() {
                both(&format!("-s {ip}"), &format!("-d {ip}"), "DROP");
            }
        }
    } else {
        both("-i lo", "-o lo", "ACCEPT");
        if let Cut::AllButClients = from {
            let gateway = docker(&[
                "network",
                "inspect",
                "-f",
                "{{(index .IPAM.Config 0).Gateway}}",
                field.cluster.lab.network(),
            ]);
            both(&format!("-s {gateway}"), &format!("-d {gateway}"), "ACCEPT");
        }
        both("", "", "DROP");
    }
    victim.in_its_network(&format!("set -e; {}", rules.join("; ")))
}

fn filler(victim: &Container) -> String {
    format!("/disks/{}/filler", victim.name)
}

/// Fills a member's disk. On a leader it also uses up the recycled WAL segments, which would otherwise hide the full disk for a while.
fn fill(field: &Field, victim: &Container, leads: bool) -> Result<(), String> {
    let path = filler(victim);
    let script = format!(
        "dd if=/dev/zero of={path} bs=1M 2>/dev/null; dd if=/dev/zero bs=4k 2>/dev/null >> {path}; true"
    );
    field.disks.shell(&script)?;
    let leader = field.leader().filter(|_| leads);
    for _ in 0..6 {
        if let Some(node) = leader {
            // This is expected to fail once the last segment is full.
            let _ = node.sql("select pg_switch_wal()");
            std::thread::sleep(Duration::from_millis(200));
        }
    }
    Ok(())
}
