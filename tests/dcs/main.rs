//! One test suite for every store. Run it with `cargo test --test dcs [filter]`; the filter matches `store case` (`"etcd3 renew"`).
//! Arguments with `::` are parts of `store::case`, and leave out all other cases. With `RETRIES=1`, a failed case is repeated alone, and reported.
//!
//! To add a store, implement `Backend` in a file next to this one and list it in `backends`. Each case gets its own cluster, and cases of all stores
//! run concurrently. The run ends with a table of results by store and case. A store whose server cannot be started is reported as "not run", which
//! counts as a failure.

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
mod suite;
mod table;
mod wall_clock;
mod watch;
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

use anyhow::Context as _;
use futures_util::future::join_all;
use howdah_support::clock;
use testkit::port;
use testkit::servers::{disk, etcd_server, kubernetes_server, server};
use tokio::sync::Semaphore;

use harness::{Backend, Case, Needs};
use table::{Line, Verdict};
use watch::Running;

type Starting = Pin<Box<dyn Future<Output = anyhow::Result<Rc<dyn Backend>>>>>;

/// Every store under test. A store's servers start only when its future is polled.
fn backends() -> Vec<(&'static str, Starting)> {
    vec![
        (
            "memory",
            Box::pin(async { Ok(Rc::new(memory::Memory) as Rc<dyn Backend>) }),
        ),
        #[cfg(feature = "consul")]
        ("consul", Box::pin(consul::plain())),
        #[cfg(feature = "consul")]
        ("consul-tls", Box::pin(consul::secured())),
        #[cfg(feature = "etcd")]
        ("etcd", Box::pin(etcd::plain())),
        #[cfg(feature = "etcd")]
        ("etcd-tls", Box::pin(etcd::secured())),
        #[cfg(feature = "etcd3")]
        ("etcd3", Box::pin(etcd3::plain())),
        #[cfg(feature = "etcd3")]
        ("etcd3-tls", Box::pin(etcd3::secured())),
        #[cfg(feature = "kubernetes")]
        ("kubernetes-configmaps", Box::pin(kubernetes::configmaps())),
        #[cfg(feature = "kubernetes")]
        ("kubernetes-endpoints", Box::pin(kubernetes::endpoints())),
        #[cfg(feature = "kubernetes")]
        ("kubernetes-manifests", Box::pin(manifests::all())),
        #[cfg(feature = "raft")]
        (
            "raft",
            Box::pin(async { Ok(raft::Raft::of(3) as Rc<dyn Backend>) }),
        ),
        #[cfg(feature = "raft")]
        (
            "raft-client",
            Box::pin(async { Ok(raft::Raft::of(1) as Rc<dyn Backend>) }),
        ),
        #[cfg(feature = "raft")]
        ("raft-witnesses", Box::pin(witnesses::three())),
        #[cfg(feature = "zookeeper")]
        ("zookeeper", Box::pin(zookeeper::plain())),
        #[cfg(feature = "zookeeper")]
        ("zookeeper-tls", Box::pin(zookeeper::secured())),
    ]
}

/// How many cases run concurrently, across all stores.
/// They share one thread, compete with their servers for the machine, and have timeouts of a few seconds.
const AT_ONCE: usize = 12;

/// How many stores start concurrently. Some servers keep the machine busy for seconds while they start.
const STARTING_AT_ONCE: usize = 4;

/// The timeout for a case, and separately for setting up its cluster.
const CASE_LIMIT: Duration = Duration::from_secs(120);

/// The timeout for starting a store's servers. Some are downloaded or compiled first.
const START_LIMIT: Duration = Duration::from_secs(30 * 60);

fn main() -> ExitCode {
    let arguments = std::env::args().skip(1).filter(|it| !it.starts_with('-'));
    let (parts, filters): (Vec<_>, Vec<_>) = arguments.partition(|it| it.contains("::"));
    let filter = filters.into_iter().next().unwrap_or_default();
    let all_is_well = watch::over(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let lines = tokio::task::LocalSet::new().block_on(&runtime, run(&filter, &parts));
        table::print(&lines)
    });
    if all_is_well == Some(true) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Whether `filter` can match a case of `store`. A filter that occurs in the name of any store selects by store name only.
fn may_mean(filter: &str, store: &str, stores: &[&str]) -> bool {
    match filter.split_once(' ') {
        Some((end_of_name, _)) => store.ends_with(end_of_name),
        None if stores.iter().any(|store| store.contains(filter)) => store.contains(filter),
        None => true,
    }
}

/// Whether the case at this position is in the slice that `tests/run.sh` adds to the gate.
fn is_in_slice(position: usize) -> bool {
    let number = |name| {
        testkit::containers::docker::setting(name)?
            .parse::<usize>()
            .ok()
    };
    number("SLICE")
        .zip(number("SLICES"))
        .is_some_and(|(slice, slices)| position % slices == slice)
}

async fn run(filter: &str, parts: &[String]) -> Vec<Line> {
    tokio::task::spawn_local(watch::heartbeat());
    let mut running = Vec::new();
    let mut lines = Vec::new();
    let all_turns = Rc::new(Semaphore::new(AT_ONCE));
    let wanted = |store: &str, case: &str| format!("{store} {case}").contains(filter);
    let backends = backends();
    let stores: Vec<&str> = backends.iter().map(|(store, _)| *store).collect();
    let starts = Rc::new(Semaphore::new(STARTING_AT_ONCE));
    let starting = backends
        .into_iter()
        .filter(|(store, _)| may_mean(filter, store, &stores))
        .map(|(store, backend)| {
            let starts = Rc::clone(&starts);
            async move {
                let _turn = starts.acquire().await;
                let _running = Running::of(format!("{store}: its start"));
                let started = tokio::time::timeout(START_LIMIT, backend).await;
                (store, started.unwrap_or_else(|late| Err(late.into())))
            }
        });
    for (store, backend) in join_all(starting).await {
        let backend = match backend {
            Ok(backend) => backend,
            Err(error) => {
                let reason = format!("the store could not be started: {error:#}");
                lines.extend(suite::cases().into_iter().map(|case| Line {
                    store,
                    case: case.name,
                    own: false,
                    verdict: Verdict::NotRun(reason.clone()),
                }));
                continue;
            }
        };
        let own = backend.own_cases().into_iter().map(|case| (true, case));
        let suite = backend.is_store().then(suite::cases).unwrap_or_default();
        let cases: Vec<(bool, Case)> = suite
            .into_iter()
            .map(|case| (false, case))
            .chain(own)
            .collect();
        let turns = Rc::new(Semaphore::new(backend.at_once()));
        for (own, case) in cases
            .into_iter()
            .filter(|(_, case)| wanted(store, case.name))
        {
            let name = format!("{store}::{}", case.name);
            let is_left_out = !parts.is_empty()
                && !is_in_slice(running.len())
                && !parts.iter().any(|part| name.contains(part));
            let shared = Rc::clone(&backend);
            let (turns, all_turns) = (Rc::clone(&turns), Rc::clone(&all_turns));
            let task = tokio::task::spawn_local(async move {
                if is_left_out {
                    return Ok(Verdict::LeftOut);
                }
                let _turn = turns.acquire().await?;
                let _any_turn = all_turns.acquire().await?;
                run_case(store, shared, case).await
            });
            running.push((store, Rc::clone(&backend), case, own, task));
        }
    }
    let mut ended = Vec::new();
    for (store, backend, case, own, task) in running {
        ended.push((store, backend, case, own, verdict_of(task).await));
    }
    let may_retry = std::env::var_os("RETRIES").is_some_and(|count| count != "0");
    for (store, backend, case, own, mut verdict) in ended {
        if may_retry && let Verdict::Failed(reason) = &verdict {
            let again = tokio::task::spawn_local(run_case(store, backend, case));
            if let Verdict::Passed = verdict_of(again).await {
                println!("FLAKY {store}::{}: {reason}", case.name);
                verdict = Verdict::Passed;
            }
        }
        lines.push(Line {
            store,
            case: case.name,
            own,
            verdict,
        });
    }
    lines
}

async fn verdict_of(task: tokio::task::JoinHandle<anyhow::Result<Verdict>>) -> Verdict {
    match task.await {
        Ok(Ok(verdict)) => verdict,
        Ok(Err(error)) => Verdict::Failed(format!("{error:#}")),
        Err(panic) => Verdict::Failed(format!("{panic}")),
    }
}

async fn run_case(store: &str, backend: Rc<dyn Backend>, case: Case) -> anyhow::Result<Verdict> {
    let began = clock::now();
    let _running = Running::of(format!("{store} {}", case.name));
    let harness = tokio::time::timeout(CASE_LIMIT, backend.harness(case.name))
        .await
        .context("its cluster")??;
    match case.needs {
        Needs::Clock if !wall_clock::CAN_BE_SET => {
            let why = "a process' clock can be set on x86_64 only".to_owned();
            return Ok(Verdict::NotRun(why));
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
    let seconds = clock::now().since(began).as_secs_f64();
    // The line has nextest's form, from which tests/tier.sh takes the progress and the times.
    println!(
        "PASS [{seconds:8.3}s] howdah::stores {store}::{}",
        case.name
    );
    Ok(Verdict::Passed)
}
