//! The cases about servers that each store implements in its own way. A store must have each of them, or a reason why it does not apply.

const CASES: [&str; 13] = [
    "black_holed_server",
    "clock_of_the_server_is_no_matter",
    "forbidden_write_is_rejected",
    "forgotten_history",
    "history_begins_anew",
    "lost_answer_is_read_back",
    "python_holds_and_lets_go",
    "restart_amid_an_election",
    "restarted_server",
    "server_after_server_fails",
    "servers_are_discovered",
    "unknown_authority_is_an_error",
    "what_python_nodes_see",
];

/// Why a store does not implement a server-failure case that other stores have.
fn reason_not_applicable(store: &str, case: &str) -> Option<&'static str> {
    Some(match (store, case) {
        ("memory" | "manifests", _) => "it has no server of a store",
        ("consul", "server_after_server_fails" | "black_holed_server") => {
            "members talk to one agent"
        }
        ("consul", "servers_are_discovered") => "the agent knows the servers",
        ("consul" | "raft" | "zookeeper", "forgotten_history") => {
            "it tells how things are, not what has changed"
        }
        ("kubernetes", "restarted_server") => {
            "the API server keeps nothing; see restart_amid_an_election"
        }
        ("kubernetes", "lost_answer_is_read_back") => "see retriable_statuses_are_tried_again",
        ("zookeeper", "lost_answer_is_read_back") => {
            "a write follows a read on the same connection; see answers_lost"
        }
        ("raft", "lost_answer_is_read_back") => "a repeated request is recognised and done once",
        ("raft", "what_python_nodes_see" | "python_holds_and_lets_go") => {
            "it does not speak Patroni's protocol"
        }
        ("raft", "history_begins_anew") => "who has lost its disk joins as a new node",
        ("raft", "restarted_server") => "see server_after_server_fails",
        ("raft", "servers_are_discovered") => "all nodes are configured",
        ("raft", "unknown_authority_is_an_error") => "it has a password, no certificates",
        _ => return None,
    })
}

/// The cases that a store with the cases `own` lacks without a reason.
pub(crate) fn lacking(store: &str, own: &[&str]) -> Vec<&'static str> {
    let lacks = |case: &&str| !own.contains(case) && reason_not_applicable(store, case).is_none();
    CASES.into_iter().filter(lacks).collect()
}
