//! The variables of the store sections (spec/configuration.md §3.7).

use super::DefaultValue::{Computed, Is};
use super::Kind::{Boolean, Choice, Dict, Integer, List, Real, Text};
use super::{NONE, Rows};

pub(super) fn add(rows: &mut Rows) {
    rows.section(
        "raft",
        &[
            (
                "self_addr",
                Text,
                Computed("this host's address, if `partner_addrs` lists this host or is empty"),
                "This node's address in the embedded store. If this is unset and `partner_addrs` lists only other hosts, this member runs no store node of its own. It connects to the store on those hosts.",
            ),
            (
                "bind_addr",
                Text,
                Computed("`self_addr` if you set it, else 0.0.0.0 on this node's port (normally 2222)"),
                "Address to listen on.",
            ),
            (
                "partner_addrs",
                List,
                NONE,
                "Addresses of the other nodes; without them this node is the only one.",
            ),
            (
                "data_dir",
                Text,
                Computed("`raft` beside the data directory"),
                "Directory of the embedded store.",
            ),
            ("password", Text, NONE, "Shared password of the members."),
            (
                "other_password",
                Text,
                NONE,
                "A second password, which is accepted too, and tried if the first is refused. Use it to [rotate the password](operations.md#rotate-passwords).",
            ),
            (
                "min_timeout",
                Real,
                Is("0.4"),
                "Shortest election timeout in seconds.",
            ),
            (
                "max_timeout",
                Real,
                Is("1.4"),
                "Longest election timeout in seconds.",
            ),
            (
                "connection_timeout",
                Real,
                Is("3.5"),
                "Seconds after which a silent connection counts as lost.",
            ),
            (
                "append_entries_period",
                Real,
                Is("0.1"),
                "Seconds between heartbeats.",
            ),
            (
                "connection_retry_time",
                Real,
                Is("5.0"),
                "Accepted for compatibility; a lost connection is retried within a second.",
            ),
            (
                "leader_fallback_timeout",
                Real,
                Is("30.0"),
                "Accepted for compatibility; a Raft leader without a majority serves neither reads nor writes.",
            ),
        ],
    );
    for section in ["etcd3", "etcd"] {
        rows.section(
            section,
            &[
                ("hosts", List, NONE, "Servers, `host:port` each."),
                ("host", Text, NONE, "One server."),
                (
                    "port",
                    Integer,
                    Is("2379"),
                    "Port for servers listed without one.",
                ),
                (
                    "url",
                    Text,
                    NONE,
                    "URL of a server, optionally with user and password.",
                ),
                (
                    "proxy",
                    Text,
                    NONE,
                    "URL of a proxy; the topology is not discovered.",
                ),
                (
                    "srv",
                    Text,
                    NONE,
                    "Domain of SRV records to discover the servers.",
                ),
                ("srv_suffix", Text, NONE, "Suffix of the SRV service name."),
                (
                    "protocol",
                    Choice(&["http", "https"]),
                    Is("http"),
                    "Protocol.",
                ),
                (
                    "use_proxies",
                    Boolean,
                    Is("false"),
                    "Use the listed servers only, do not discover others.",
                ),
                ("username", Text, NONE, "User."),
                ("password", Text, NONE, "Password."),
                ("cacert", Text, NONE, "File of trusted CA certificates."),
                ("cert", Text, NONE, "Client certificate file."),
                ("key", Text, NONE, "Client key file."),
            ],
        );
    }
    rows.section(
        "consul",
        &[
            ("host", Text, Is("127.0.0.1:8500"), "Agent, `host:port`."),
            ("url", Text, NONE, "URL of the agent; overrides `host`."),
            ("port", Integer, NONE, "Port; overrides the one in `host`."),
            (
                "scheme",
                Choice(&["http", "https"]),
                Is("http"),
                "Protocol.",
            ),
            ("token", Text, NONE, "ACL token."),
            (
                "verify",
                Boolean,
                Is("true"),
                "Verify the server's certificate.",
            ),
            ("cacert", Text, NONE, "File of trusted CA certificates."),
            ("cert", Text, NONE, "Client certificate file."),
            ("key", Text, NONE, "Client key file."),
            ("dc", Text, NONE, "Data centre."),
            (
                "consistency",
                Choice(&["default", "consistent", "stale"]),
                Is("default"),
                "Consistency of reads.",
            ),
            (
                "checks",
                List,
                NONE,
                "Health checks tied to the session. They can [end the lease early](stores.md#how-long-a-lease-holds).",
            ),
            (
                "register_service",
                Boolean,
                Is("false"),
                "Register the members as a service.",
            ),
            ("service_tags", List, NONE, "Tags of the service."),
            (
                "service_check_interval",
                Text,
                Is("5s"),
                "Interval of the service's check.",
            ),
            (
                "service_check_tls_server_name",
                Text,
                NONE,
                "TLS server name of the check.",
            ),
        ],
    );
    for (section, hosts) in [
        ("zookeeper", "Servers, `host:port` each."),
        ("exhibitor", "Exhibitor hosts."),
    ] {
        rows.section(section, &[("hosts", List, NONE, hosts)]);
        if section == "exhibitor" {
            rows.section(
                section,
                &[
                    ("port", Integer, NONE, "Port of Exhibitor."),
                    (
                        "poll_interval",
                        Integer,
                        Is("300"),
                        "Seconds between requests to Exhibitor.",
                    ),
                ],
            );
        }
        rows.section(
            section,
            &[
                ("use_ssl", Boolean, Is("false"), "Use TLS."),
                (
                    "verify",
                    Boolean,
                    Is("true"),
                    "Verify the server's certificate.",
                ),
                (
                    "check_hostname",
                    Boolean,
                    Is("false"),
                    "Also verify the host name in the server's certificate.",
                ),
                ("cacert", Text, NONE, "File of trusted CA certificates."),
                ("cert", Text, NONE, "Client certificate file."),
                ("key", Text, NONE, "Client key file."),
                ("key_password", Text, NONE, "Password of the client key."),
                (
                    "set_acls",
                    Dict,
                    NONE,
                    "ACLs for the znodes that Howdah creates, as a map from each principal to its list of permissions.",
                ),
                ("auth_data", Dict, NONE, "Credentials, as a map from each authentication scheme to its credential."),
            ],
        );
    }
    rows.section(
        "kubernetes",
        &[
            (
                "labels",
                Dict,
                NONE,
                "Labels of the cluster's objects; required.",
            ),
            (
                "scope_label",
                Text,
                Is("cluster-name"),
                "Label with the cluster's name.",
            ),
            ("role_label", Text, Is("role"), "Label with the role."),
            (
                "leader_label_value",
                Text,
                Is("primary"),
                "Role label of the leader.",
            ),
            (
                "follower_label_value",
                Text,
                Is("replica"),
                "Role label of a replica.",
            ),
            (
                "standby_leader_label_value",
                Text,
                Is("primary"),
                "Role label of a standby leader.",
            ),
            (
                "tmp_role_label",
                Text,
                NONE,
                "Second role label, for migrating to new label values.",
            ),
            (
                "bootstrap_labels",
                Dict,
                NONE,
                "Labels of a pod while it bootstraps.",
            ),
            ("namespace", Text, Is("default"), "Kubernetes namespace."),
            (
                "context",
                Text,
                Is("kind-kind"),
                "Context of the kubeconfig; outside a cluster only.",
            ),
            (
                "use_endpoints",
                Boolean,
                Is("false"),
                "Use Endpoints rather than ConfigMaps.",
            ),
            ("pod_ip", Text, NONE, "Address of this pod; for Endpoints."),
            ("ports", List, NONE, "Ports of the leader's Endpoints."),
            (
                "bypass_api_service",
                Boolean,
                Is("false"),
                "Talk to the API servers directly.",
            ),
            (
                "cacert",
                Text,
                Computed("the service account's"),
                "File of trusted CA certificates.",
            ),
            (
                "retriable_http_codes",
                List,
                NONE,
                "Status codes retried besides 500, 503, 504.",
            ),
        ],
    );
    rows.alias(
        "RETRIABLE_HTTP_CODES",
        "PATRONI_KUBERNETES_RETRIABLE_HTTP_CODES",
    );
}
