//! Tests the manifests on a real Kubernetes cluster with three kubelets. It runs the commands in docs/kubernetes.md as a new user would. Then it
//! disrupts the leader's pod and node in several ways, while clients write through the Service. It prints the rows of that page's table.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test may panic, and prints what it measured"
)]

mod chart;
mod clients;
mod machines;

use std::time::Duration;

use howdah_support::clock;
use testkit::containers::docker;

use clients::Clients;
use docker::{setting, wait_until};
use machines::{Kubernetes, Leader, TIMEOUT};

/// The longest outage that counts as an early failover. It is far below the 30 s lease, and allows for a busy machine.
const EARLY: Duration = Duration::from_secs(15);

type Step = fn(&Kubernetes, &Leader);

struct Event {
    name: &'static str,
    begin: Step,
    end: Step,
    /// The longest acceptable outage during the failover. `None` means that the leader must stay and no client may be refused.
    failover: Option<Duration>,
}

/// This event runs first, and only once. For minutes after a failover, the kernel still maps some client ports to a pod that is gone.
const HARMLESS: Event = Event {
    name: "the leader's kubelet hangs until the node is NotReady",
    begin: |cluster, leader| {
        signal_kubelet(leader, "STOP");
        cluster.kubectl(&format!(
            "wait --for=condition=Ready=false --timeout=120s pod/{}",
            leader.pod
        ));
    },
    end: |_, leader| signal_kubelet(leader, "CONT"),
    failover: None,
};

/// The silent leader comes first. For a minute after an early failover, a silent leader is replaced only when its lease ends.
const EVENTS: [Event; 6] = [
    Event {
        name: "its node is cut off",
        begin: |_, leader| drop(leader.node.shell(&firewall("-I")).unwrap()),
        end: |_, leader| drop(leader.node.shell(&firewall("-D")).unwrap()),
        failover: Some(EARLY),
    },
    Event {
        name: "its container is killed",
        begin: |cluster, leader| cluster.kill_container(leader),
        end: |_, _| {},
        failover: Some(EARLY),
    },
    Event {
        name: "its pod is deleted",
        begin: |cluster, leader| drop(cluster.kubectl(&format!("delete pod {}", leader.pod))),
        end: |_, _| {},
        failover: Some(EARLY),
    },
    Event {
        name: "its pod is deleted by force",
        begin: delete_by_force,
        end: |_, _| {},
        failover: Some(EARLY),
    },
    Event {
        name: "its node is drained",
        begin: |cluster, leader| {
            cluster.run(&commands_of_page("kubectl drain").replace("NODE", &leader.node.name));
        },
        end: |cluster, leader| drop(cluster.kubectl(&format!("uncordon {}", leader.node.name))),
        failover: Some(EARLY),
    },
    Event {
        name: "its kubelet hangs and its pod is deleted by force",
        begin: |cluster, leader| {
            signal_kubelet(leader, "STOP");
            delete_by_force(cluster, leader);
        },
        end: |_, leader| signal_kubelet(leader, "CONT"),
        failover: Some(Duration::from_secs(60)),
    },
];

fn delete_by_force(cluster: &Kubernetes, leader: &Leader) {
    cluster.kubectl(&format!(
        "delete pod {} --force --grace-period=0",
        leader.pod
    ));
}

fn signal_kubelet(leader: &Leader, signal: &str) {
    leader
        .node
        .shell(&format!("kill -{signal} $(cat /run/kubelet.pid)"))
        .unwrap();
}

/// Adds or deletes the rules that drop all packets of a node and of its pods.
fn firewall(change: &str) -> String {
    format!(
        "iptables -t mangle {change} PREROUTING -i eth0 -j DROP; iptables -t mangle {change} POSTROUTING -o eth0 -j DROP"
    )
}

/// The first code block in docs/kubernetes.md that contains `words`.
fn commands_of_page(words: &str) -> String {
    let page = std::fs::read_to_string("docs/kubernetes.md").unwrap();
    let mut blocks = page.split("```").skip(1).step_by(2);
    blocks
        .find(|block| block.contains(words))
        .expect("the page has it")
        .to_owned()
}

/// Runs one event. Returns the longest time without a write for each writer.
fn run_event(cluster: &Kubernetes, writers: &[Clients; 2], event: &Event) -> [Duration; 2] {
    let leader = cluster.await_health();
    writers.iter().for_each(Clients::await_steady);
    let begin = clock::now();
    (event.begin)(cluster, &leader);
    if event.failover.is_some() {
        wait_until("another server takes the writes", TIMEOUT, || {
            writers
                .iter()
                .all(|writer| writer.has_new_server_since(begin))
        });
    }
    writers[0].await_steady();
    let outages = writers.each_ref().map(|writer| writer.outage_since(begin));
    println!("{}: {outages:.2?}", event.name);
    match event.failover {
        Some(limit) => assert!(outages[0] < limit, "{}: {outages:?}", event.name),
        None => {
            assert_eq!(
                writers[0].recorder.failures_since(begin),
                [],
                "{}",
                event.name
            );
            assert!(!writers[0].has_new_server_since(begin), "{}", event.name);
        }
    }
    (event.end)(cluster, &leader);
    outages
}

fn print_row(event: &Event, outages: &[[Duration; 2]]) {
    let [direct, routed] = [0, 1].map(|writer| {
        outages
            .iter()
            .map(|it| it[writer])
            .max()
            .unwrap()
            .as_secs_f64()
    });
    println!("| {} | {direct:.1} s | {routed:.1} s |", event.name);
}

#[test]
fn clients_reach_the_leader_whatever_happens_to_its_pod_and_node() {
    let cluster = Kubernetes::start();
    let listed = cluster.run(&commands_of_page(
        "kubectl apply -k compose/kubernetes/configmaps",
    ));
    assert!(listed.contains("Leader"), "{listed}");
    cluster.run(&commands_of_page("compose/kubernetes/routers"));
    cluster.await_health();
    let writers = [("demo", 5432), ("demo-router", 5000)]
        .map(|(service, port)| Clients::start(cluster.expose(service, port), "postgres"));
    let harmless = run_event(&cluster, &writers, &HARMLESS);
    let runs = setting("RUNS").map_or(1, |runs| runs.parse().unwrap());
    let round = |_| {
        EVENTS
            .each_ref()
            .map(|event| run_event(&cluster, &writers, event))
    };
    let rounds: Vec<_> = (0..runs).map(round).collect();
    print_row(&HARMLESS, &[harmless]);
    for (at, event) in EVENTS.iter().enumerate() {
        print_row(event, &Vec::from_iter(rounds.iter().map(|round| round[at])));
    }
    cluster.await_health();
    for writer in writers {
        println!(
            "{} acknowledged rows, none lost",
            writer.assert_nothing_lost()
        );
    }
    cluster.run(&commands_of_page("kubectl delete -k"));
    assert_eq!(
        cluster.kubectl("get pods,services,pvc -l application=howdah -o name"),
        ""
    );
}
