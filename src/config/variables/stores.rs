//! The variables of the store sections (spec/configuration.md §3.7).

use super::Kind::{Boolean, Choice, Dict, Integer, List, Real, Text};
use super::Rows;

pub(super) fn add(rows: &mut Rows) {
    rows.add("raft.self_addr", Text)
        .computed("this host's address, if `partner_addrs` lists this host or is empty")
        .about("This node's address in the embedded store. If this is unset and `partner_addrs` lists only other hosts, this member runs no store node of its own. It connects to the store on those hosts.");
    rows.add("raft.bind_addr", Text)
        .computed("`self_addr` if you set it, else 0.0.0.0 on this node's port (normally 2222)")
        .about("Address to listen on.");
    rows.add("raft.partner_addrs", List)
        .about("Addresses of the other nodes; without them this node is the only one, and is on the network only if you give it an address.");
    rows.add("raft.permanent_addrs", List)
        .computed("all nodes")
        .about("The nodes that keep their votes while they are stopped. Any other hands its vote back when it stops, so that a cluster can shrink to these in one step.");
    rows.add("raft.data_dir", Text)
        .computed("`raft` beside the data directory")
        .about("Directory of the embedded store.");
    rows.add("raft.password", Text)
        .about("Shared password of the store's nodes and clients. Without one, only the nodes and the members that they know are admitted.");
    rows.add("raft.other_password", Text)
        .about("A second password, which is accepted too, and tried if the first is refused. Use it to [rotate the password](operations.md#rotate-passwords).");
    rows.add("raft.min_timeout", Real)
        .default("0.4")
        .about("Shortest election timeout in seconds.");
    rows.add("raft.max_timeout", Real)
        .default("1.4")
        .about("Longest election timeout in seconds.");
    rows.add("raft.connection_timeout", Real)
        .default("3.5")
        .about("Seconds after which a silent connection counts as lost.");
    rows.add("raft.append_entries_period", Real)
        .default("0.1")
        .about("Seconds between heartbeats.");
    rows.add("raft.connection_retry_time", Real)
        .default("5.0")
        .about("Accepted for compatibility; a lost connection is retried within a second.");
    rows.add("raft.leader_fallback_timeout", Real)
        .default("30.0")
        .about("Accepted for compatibility; a Raft leader without a majority serves neither reads nor writes.");

    for section in ["etcd3", "etcd"] {
        let key = |name: &str| format!("{section}.{name}");
        rows.add(&key("hosts"), List)
            .about("Servers, `host:port` each.");
        rows.add(&key("host"), Text).about("One server.");
        rows.add(&key("port"), Integer)
            .default("2379")
            .about("Port for servers listed without one.");
        // A URL may contain a user and a password.
        rows.add(&key("url"), Text)
            .secret()
            .about("URL of a server, optionally with user and password.");
        rows.add(&key("proxy"), Text)
            .secret()
            .about("URL of a proxy; the topology is not discovered.");
        rows.add(&key("srv"), Text)
            .about("Domain of SRV records to discover the servers.");
        rows.add(&key("srv_suffix"), Text)
            .about("Suffix of the SRV service name.");
        rows.add(&key("protocol"), Choice(&["http", "https"]))
            .default("http")
            .about("Protocol.");
        rows.add(&key("use_proxies"), Boolean)
            .default("false")
            .about("Use the listed servers only, do not discover others.");
        rows.add(&key("username"), Text).about("User.");
        rows.add(&key("password"), Text).about("Password.");
        rows.add(&key("cacert"), Text)
            .about("File of trusted CA certificates.");
        rows.add(&key("cert"), Text)
            .about("Client certificate file.");
        rows.add(&key("key"), Text).about("Client key file.");
    }

    rows.add("consul.host", Text)
        .default("127.0.0.1:8500")
        .about("Agent, `host:port`.");
    rows.add("consul.url", Text)
        .about("URL of the agent; overrides `host`.");
    rows.add("consul.port", Integer)
        .about("Port; overrides the one in `host`.");
    rows.add("consul.scheme", Choice(&["http", "https"]))
        .default("http")
        .about("Protocol.");
    rows.add("consul.token", Text).secret().about("ACL token.");
    rows.add("consul.verify", Boolean)
        .default("true")
        .about("Verify the server's certificate.");
    rows.add("consul.cacert", Text)
        .about("File of trusted CA certificates.");
    rows.add("consul.cert", Text)
        .about("Client certificate file.");
    rows.add("consul.key", Text).about("Client key file.");
    rows.add("consul.dc", Text).about("Data centre.");
    rows.add(
        "consul.consistency",
        Choice(&["default", "consistent", "stale"]),
    )
    .default("default")
    .about("Consistency of reads.");
    rows.add("consul.checks", List)
        .about("Health checks tied to the session. They can [end the lease early](stores.md#how-long-a-lease-holds).");
    rows.add("consul.register_service", Boolean)
        .default("false")
        .about("Register the members as a service.");
    rows.add("consul.service_tags", List)
        .about("Tags of the service.");
    rows.add("consul.service_check_interval", Text)
        .default("5s")
        .about("Interval of the service's check.");
    rows.add("consul.service_check_tls_server_name", Text)
        .about("TLS server name of the check.");

    for (section, hosts) in [
        ("zookeeper", "Servers, `host:port` each."),
        ("exhibitor", "Exhibitor hosts."),
    ] {
        let key = |name: &str| format!("{section}.{name}");
        rows.add(&key("hosts"), List).about(hosts);
        if section == "exhibitor" {
            rows.add(&key("port"), Integer).about("Port of Exhibitor.");
            rows.add(&key("poll_interval"), Integer)
                .default("300")
                .about("Seconds between requests to Exhibitor.");
        }
        rows.add(&key("use_ssl"), Boolean)
            .default("false")
            .about("Use TLS.");
        rows.add(&key("verify"), Boolean)
            .default("true")
            .about("Verify the server's certificate.");
        rows.add(&key("check_hostname"), Boolean)
            .default("false")
            .about("Also verify the host name in the server's certificate.");
        rows.add(&key("cacert"), Text)
            .about("File of trusted CA certificates.");
        rows.add(&key("cert"), Text)
            .about("Client certificate file.");
        rows.add(&key("key"), Text).about("Client key file.");
        rows.add(&key("key_password"), Text)
            .about("Password of the client key.");
        rows.add(&key("set_acls"), Dict)
            .about("ACLs for the znodes that Howdah creates, as a map from each principal to its list of permissions.");
        rows.add(&key("auth_data"), Dict)
            .secret()
            .about("Credentials, as a map from each authentication scheme to its credential.");
    }

    rows.add("kubernetes.labels", Dict)
        .about("Labels of the cluster's objects; required.");
    rows.add("kubernetes.scope_label", Text)
        .default("cluster-name")
        .about("Label with the cluster's name.");
    rows.add("kubernetes.role_label", Text)
        .default("role")
        .about("Label with the role.");
    rows.add("kubernetes.leader_label_value", Text)
        .default("primary")
        .about("Role label of the leader.");
    rows.add("kubernetes.follower_label_value", Text)
        .default("replica")
        .about("Role label of a standby.");
    rows.add("kubernetes.standby_leader_label_value", Text)
        .default("primary")
        .about("Role label of a standby leader.");
    rows.add("kubernetes.tmp_role_label", Text)
        .about("Second role label, for migrating to new label values.");
    rows.add("kubernetes.bootstrap_labels", Dict)
        .about("Labels of a pod while it bootstraps.");
    rows.add("kubernetes.namespace", Text)
        .default("default")
        .about("Kubernetes namespace.");
    rows.add("kubernetes.context", Text)
        .default("kind-kind")
        .about("Context of the kubeconfig; outside a cluster only.");
    rows.add("kubernetes.use_endpoints", Boolean)
        .default("false")
        .about("Use Endpoints rather than ConfigMaps.");
    rows.add("kubernetes.pod_ip", Text)
        .about("Address of this pod; for Endpoints.");
    rows.add("kubernetes.ports", List)
        .about("Ports of the leader's Endpoints.");
    rows.add("kubernetes.bypass_api_service", Boolean)
        .default("false")
        .about("Talk to the API servers directly.");
    rows.add("kubernetes.cacert", Text)
        .computed("the service account's")
        .about("File of trusted CA certificates.");
    rows.add("kubernetes.retriable_http_codes", List)
        .about("Status codes retried besides 500, 503, 504.");

    rows.alias(
        "RETRIABLE_HTTP_CODES",
        "PATRONI_KUBERNETES_RETRIABLE_HTTP_CODES",
    );
}
