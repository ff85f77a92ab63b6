//! One suite of cases for every store. Each store is one test, because its cases share its servers and run concurrently. Each case has a cluster of
//! its own. `HOWDAH_DCS_CASE=renew` selects the cases that have this word in their name.
//!
//! To add a store, implement `Backend` in a file next to this one and list it in `STORES`.

#![cfg_attr(
    not(feature = "all-stores"),
    allow(
        dead_code,
        unused_imports,
        unused_macros,
        reason = "one store alone does not need all that stores share"
    )
)]
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed, and the line says where; it prints what it measured"
)]

#[cfg(feature = "kubernetes")]
mod chart;
#[cfg(feature = "consul")]
mod consul;
#[cfg(feature = "consul")]
mod consul_server;
#[cfg(feature = "etcd")]
mod etcd;
#[cfg(feature = "etcd3")]
mod etcd3;
#[cfg(feature = "etcd3")]
mod etcd_front;
mod harness;
#[cfg(feature = "kubernetes")]
mod kubernetes;
#[cfg(feature = "kubernetes")]
mod kubernetes_front;
#[cfg(feature = "kubernetes")]
mod manifests;
mod memory;
mod proxy;
#[cfg(feature = "raft")]
mod raft;
mod requests;
mod restarts;
mod server_faults;
mod suite;
mod wall_clock;
#[cfg(feature = "raft")]
mod witnesses;
#[cfg(feature = "zookeeper")]
mod zookeeper;
#[cfg(feature = "zookeeper")]
mod zookeeper_server;

use std::pin::Pin;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use howdah_support::clock;
use libtest_mimic::{Arguments, Trial};
use testkit::containers::docker::setting;
use testkit::port;
use testkit::servers::{disk, etcd_server, kubernetes_server, server};
use tokio::sync::Semaphore;

use harness::{Backend, Case, Needs};

type Starting = Pin<Box<dyn Future<Output = anyhow::Result<Rc<dyn Backend>>>>>;

/// A way to use a store, such as with TLS, and what starts its servers.
type Variant = (&'static str, fn() -> Starting);

fn ready(backend: Rc<dyn Backend>) -> Starting {
    Box::pin(async { Ok(backend) })
}

const STORES: &[(&str, &[Variant])] = &[
    ("memory", &[("plain", || ready(Rc::new(memory::Memory)))]),
    #[cfg(feature = "consul")]
    (
        "consul",
        &[
            ("plain", || Box::pin(consul::plain())),
            ("tls", || Box::pin(consul::secured())),
        ],
    ),
    #[cfg(feature = "etcd")]
    (
        "etcd",
        &[
            ("plain", || Box::pin(etcd::plain())),
            ("tls", || Box::pin(etcd::secured())),
        ],
    ),
    #[cfg(feature = "etcd3")]
    (
        "etcd3",
        &[
            ("plain", || Box::pin(etcd3::plain())),
            ("tls", || Box::pin(etcd3::secured())),
        ],
    ),
    #[cfg(feature = "zookeeper")]
    (
        "zookeeper",
        &[
            ("plain", || Box::pin(zookeeper::plain())),
            ("tls", || Box::pin(zookeeper::secured())),
        ],
    ),
    #[cfg(feature = "kubernetes")]
    (
        "kubernetes",
        &[
            ("configmaps", || Box::pin(kubernetes::configmaps())),
            ("endpoints", || Box::pin(kubernetes::endpoints())),
        ],
    ),
    #[cfg(feature = "kubernetes")]
    (
        "manifests",
        &[("kubernetes", || Box::pin(manifests::all()))],
    ),
    #[cfg(feature = "raft")]
    (
        "raft",
        &[
            ("nodes", || ready(raft::Raft::of(3))),
            ("client", || ready(raft::Raft::of(1))),
            ("witnesses", || Box::pin(witnesses::three())),
        ],
    ),
];

/// How many cases run concurrently. They share one thread, compete with their servers for the machine, and have timeouts of a few seconds.
const AT_ONCE: usize = 12;

/// The timeout for a case, and separately for setting up its cluster.
const CASE_LIMIT: Duration = Duration::from_secs(120);

enum Verdict {
    Passed,
    /// The store lacks the feature that the case tests.
    DoesNotApply(&'static str),
}

fn main() -> ExitCode {
    let trial = |&(store, variants): &(&'static str, &'static [Variant])| {
        Trial::test(store, move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let cases = tokio::task::LocalSet::new();
            let result = cases.block_on(&runtime, run(store, variants));
            result.map_err(|error| format!("{error:#}").into())
        })
    };
    libtest_mimic::run(&Arguments::from_args(), STORES.iter().map(trial).collect()).exit_code()
}

/// Runs the cases of one store, and prints the result of each.
async fn run(store: &str, variants: &[Variant]) -> anyhow::Result<()> {
    let filter = setting("HOWDAH_DCS_CASE").unwrap_or_default();
    let all_turns = Rc::new(Semaphore::new(AT_ONCE));
    let backends = join_all(variants.iter().map(|(_, start)| start())).await;
    let (mut running, mut own) = (Vec::new(), Vec::new());
    for ((variant, _), backend) in variants.iter().zip(backends) {
        let backend = backend.with_context(|| format!("the servers of {variant} did not start"))?;
        own.extend(backend.own_cases().iter().map(|case| case.name));
        let shared = backend.is_store().then(suite::cases).unwrap_or_default();
        let turns = Rc::new(Semaphore::new(backend.at_once()));
        let cases = shared.into_iter().chain(backend.own_cases());
        for case in cases.filter(|case| case.name.contains(&filter)) {
            let name = format!("{variant}::{}", case.name);
            let (backend, turns, all_turns) = (backend.clone(), turns.clone(), all_turns.clone());
            let task = tokio::task::spawn_local(async move {
                let _turn = turns.acquire().await?;
                let _any_turn = all_turns.acquire().await?;
                let began = clock::now();
                let verdict = run_case(&*backend, case).await?;
                anyhow::Ok((verdict, clock::now().since(began)))
            });
            running.push((name, task));
        }
    }
    ensure!(!running.is_empty(), "no case has {filter:?} in its name");
    let mut failures = Vec::new();
    for (name, task) in running {
        match task.await.unwrap_or_else(|panic| Err(panic.into())) {
            Ok((Verdict::Passed, took)) => println!("{name}: passed in {took:.1?}"),
            Ok((Verdict::DoesNotApply(why), _)) => println!("{name}: does not apply: {why}"),
            Err(error) => failures.push(format!("{name}: {error:#}")),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    let lacking = server_faults::lacking(store, &own);
    ensure!(lacking.is_empty(), "{store} lacks the cases {lacking:?}");
    Ok(())
}

async fn run_case(backend: &dyn Backend, case: Case) -> anyhow::Result<Verdict> {
    let harness = tokio::time::timeout(CASE_LIMIT, backend.harness(case.name))
        .await
        .context("its cluster")??;
    match case.needs {
        Needs::Clock if !wall_clock::CAN_BE_SET => {
            anyhow::bail!("NOT TESTED: a process' clock can be set on x86_64 only");
        }
        Needs::Sessions if !harness.has_sessions() => {
            return Ok(Verdict::DoesNotApply("no sessions"));
        }
        Needs::Expiry if !harness.members_expire() => {
            return Ok(Verdict::DoesNotApply("members are pods"));
        }
        Needs::Ensemble if !harness.has_ensemble() => {
            return Ok(Verdict::DoesNotApply("no servers with disks of their own"));
        }
        Needs::Counting if harness.requests().is_none() => {
            return Ok(Verdict::DoesNotApply("its requests cannot be counted"));
        }
        Needs::Limit if harness.too_large().is_none() => {
            return Ok(Verdict::DoesNotApply("documents of megabytes are taken"));
        }
        Needs::Clock
        | Needs::Limit
        | Needs::Sessions
        | Needs::Expiry
        | Needs::Ensemble
        | Needs::Counting
        | Needs::Nothing => {}
    }
    tokio::time::timeout(CASE_LIMIT, (case.run)(&*harness))
        .await
        .context("the case")??;
    Ok(Verdict::Passed)
}
