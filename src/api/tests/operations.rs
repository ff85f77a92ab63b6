//! Requests that change the cluster: its configuration, switchovers and restarts.

use super::*;

#[tokio::test]
async fn a_lost_race_leaves_the_configuration_as_it_was() {
    let server = server(ApiSettings::default()).await;
    let cluster = Arc::new(example());
    server.publish(|view| {
        view.snapshot = Some(Snapshot {
            cluster,
            read_at: clock::now(),
        })
    });
    let before = server.ask("GET", "/config", None).await;
    // Another client has written the document since it was read.
    server.store.cluster.lock().unwrap().config_revision = Some(Revision(8));
    let patch = server.ask("PATCH", "/config", Some(r#"{"ttl": 20}"#)).await;
    assert_eq!(patch.0, 409);
    assert_eq!(server.ask("GET", "/config", None).await, before, "D11");
}

#[tokio::test]
async fn configuration_is_written_with_compare_and_set() {
    let mut server = server(ApiSettings::default()).await;
    let (status, body) = server
        .ask(
            "PATCH",
            "/config",
            Some(r#"{"ttl": 20, "postgresql": {"parameters": {"work_mem": null}}}"#),
        )
        .await;
    assert_eq!(
        (status, body.as_str()),
        (200, r#"{"ttl": 20, "postgresql": {"parameters": {}}}"#)
    );
    let written = server.store.written.lock().unwrap().pop().unwrap();
    assert_eq!(
        written,
        (
            Document::Config,
            r#"{"ttl":20,"postgresql":{"parameters":{}}}"#.to_owned(),
            Expect::At(Revision(7))
        )
    );
    // Nothing has answered the check, and the change is stored all the same.
    assert!(matches!(
        server.commands.try_recv(),
        Ok(Command::CheckSettings { .. })
    ));
    assert!(matches!(server.commands.try_recv(), Ok(Command::Wake)));
    let (status, _) = server
        .ask("PATCH", "/config", Some(r#"{"ttl": "20"}"#))
        .await;
    assert!(
        status == 200 && server.store.written.lock().unwrap().is_empty(),
        "equal texts are no change"
    );
    let (status, body) = server.ask("PUT", "/config", Some(r#"{"ttl":40}"#)).await;
    assert_eq!((status, body.as_str()), (200, r#"{"ttl": 40}"#));
    server.store.cluster.lock().unwrap().config = None;
    assert_eq!(
        server
            .ask("PATCH", "/config", Some(r#"{"ttl": 20}"#))
            .await
            .0,
        503
    );
    assert_eq!(server.ask("GET", "/config", None).await.0, 502);
}

#[tokio::test]
async fn what_is_in_force_can_be_changed_when_the_store_has_lost_it() {
    let server = server(ApiSettings::default()).await;
    let lose = || {
        let mut cluster = server.store.cluster.lock().unwrap();
        (cluster.config, cluster.config_revision) = (None, None);
    };
    let in_force = r#"{"pause": true, "standby_cluster": {"host": "far"}}"#;
    lose();
    server.publish(|view| {
        view.configuration = Some(Arc::new(serde_json::from_str(in_force).unwrap()));
    });
    let shown = server.ask("GET", "/config", None).await;
    assert_eq!(shown, (200, in_force.to_owned()));
    let resumed = r#"{"standby_cluster":{"host":"far"}}"#;
    for (method, body, written) in [
        ("PATCH", r#"{"pause": null}"#, resumed),
        ("PATCH", r#"{"ttl": null}"#, &in_force.replace(' ', "")),
        ("PUT", in_force, &in_force.replace(' ', "")),
    ] {
        let (status, _) = server.ask(method, "/config", Some(body)).await;
        let (document, text, expect) = server.store.written.lock().unwrap().pop().unwrap();
        assert_eq!(
            (status, document, text.as_str()),
            (200, Document::Config, written)
        );
        assert_eq!(expect == Expect::Absent, method == "PATCH", "{method}");
        lose();
    }
    // A pause forbids a switchover without a candidate, even if the store has lost the configuration that sets the pause.
    let (status, body) = server
        .ask("POST", "/switchover", Some(r#"{"leader": "a"}"#))
        .await;
    assert!(status == 400 && body.contains("paused"), "{status} {body}");
}

#[tokio::test]
async fn switchover_refusals() {
    let server = server(ApiSettings::default()).await;
    for (path, body, status, text) in [
        (
            "/failover",
            r#"{"leader": "a"}"#,
            400,
            "Failover could be performed only to a specific candidate",
        ),
        (
            "/switchover",
            r#"{"candidate": "b"}"#,
            400,
            "Switchover could be performed only from a specific leader",
        ),
        (
            "/failover",
            r#"{"candidate": "b", "scheduled_at": "2030-01-01T00:00Z"}"#,
            400,
            "Failover can't be scheduled",
        ),
        (
            "/switchover",
            r#"{"leader": "a", "candidate": "a"}"#,
            400,
            "Switchover target and source are the same",
        ),
        (
            "/switchover",
            r#"{"leader": "a", "candidate": "a", "scheduled_at": "2030-01-01T00:00Z"}"#,
            400,
            "Switchover target and source are the same",
        ),
        (
            "/switchover",
            r#"{"leader": "b"}"#,
            412,
            "leader name does not match",
        ),
        (
            "/switchover",
            r#"{"leader": "a", "member": "c"}"#,
            412,
            "candidate does not exists",
        ),
        (
            "/switchover",
            r#"{"leader": "a"}"#,
            412,
            "switchover is not possible: no good candidates have been found",
        ),
        (
            "/failover",
            r#"{"candidate": "b"}"#,
            412,
            "failover is not possible: no good candidates have been found",
        ),
    ] {
        assert_eq!(
            server.ask("POST", path, Some(body)).await,
            (status, text.to_owned()),
            "{path} {body}"
        );
    }
    assert!(server.store.written.lock().unwrap().is_empty());
    let scheduled = r#"{"leader": "a", "candidate": "", "scheduled_at": "2030-01-01T00:00Z"}"#;
    assert_eq!(
        server.ask("POST", "/switchover", Some(scheduled)).await,
        (202, "Switchover scheduled".to_owned())
    );
    let (_, value, _) = server.store.written.lock().unwrap().pop().unwrap();
    assert_eq!(
        value,
        r#"{"leader":"a","scheduled_at":"2030-01-01T00:00:00+00:00"}"#
    );
    assert_eq!(
        server.ask("DELETE", "/switchover", None).await,
        (200, "scheduled switchover deleted".to_owned())
    );
    assert_eq!(
        server.ask("DELETE", "/switchover", None).await,
        (404, "no switchover is scheduled".to_owned())
    );
}

/// A cluster whose other member answers as a good candidate.
async fn with_candidate() -> (Server, Server) {
    let candidate = server(ApiSettings::default()).await;
    candidate.publish(|view| {
        view.name = name("b");
        view.state = howdah_core::types::PgState::Running;
        view.postgres = Some(howdah_view::node::PostgresStatus {
            server_version: howdah_core::types::PgVersion(170_002),
            postmaster_start_time: howdah_view::node::PgTimestamp(0),
            timeline: None,
            xlog: howdah_view::node::Xlog::Primary {
                location: howdah_core::types::Lsn(1),
            },
            replication_state: None,
            replication: Vec::new(),
            replaying: false,
        });
    });
    let mut cluster = example();
    cluster.members.insert(
        name("b"),
        member("b", &format!("http://{}/patroni", candidate.address)),
    );
    (
        server_with(ApiSettings::default(), FixedStore::new(cluster)).await,
        candidate,
    )
}

#[tokio::test]
async fn a_switchover_is_answered_when_the_snapshot_shows_it() {
    let (mut server, _candidate) = with_candidate().await;
    let address = server.address;
    let request = r#"{"leader": "a"}"#;
    let call = tokio::spawn(async move {
        let client = howdah_peers::Client::new(&howdah_peers::ClientSettings::default()).unwrap();
        client
            .call(
                Method::POST,
                &format!("http://{address}/patroni"),
                "switchover",
                Some(request),
                Duration::from_secs(15),
            )
            .await
    });
    assert!(matches!(server.commands.recv().await, Some(Command::Wake)));
    let led_by = |leader: &str| {
        let mut cluster = server.store.cluster.lock().unwrap().clone();
        cluster.leader = Some(Leader {
            name: name(leader),
            revision: Revision(2),
            session: None,
        });
        cluster
    };
    let publish = |cluster: Cluster| {
        server.publish(|view| {
            view.snapshot = Some(Snapshot {
                cluster: Arc::new(cluster),
                read_at: clock::now(),
            })
        })
    };
    // Publish a snapshot from before the request, when another member was the leader.
    publish(led_by("c"));
    let after = led_by("b");
    while server.store.loads.load(Ordering::SeqCst) < 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    *server.store.cluster.lock().unwrap() = after.clone();
    publish(after);
    let answer = call.await.unwrap().unwrap();
    assert_eq!(
        (answer.status, answer.body.as_str()),
        (200, "Successfully switched over to \"b\"")
    );
}

#[tokio::test]
async fn a_cleared_request_means_failed() {
    let (mut server, _candidate) = with_candidate().await;
    let store = server.store.clone();
    let clear = async {
        assert!(matches!(server.commands.recv().await, Some(Command::Wake)));
        store.cluster.lock().unwrap().failover = None;
        std::future::pending::<()>().await;
    };
    let url = format!("http://{}/patroni", server.address);
    let client = howdah_peers::Client::new(&howdah_peers::ClientSettings::default()).unwrap();
    let call = client.call(
        Method::POST,
        &url,
        "failover",
        Some(r#"{"candidate": "b"}"#),
        Duration::from_secs(15),
    );
    let answer = tokio::select! {
        answer = call => answer.unwrap(),
        () = clear => unreachable!(),
    };
    assert_eq!(
        (answer.status, answer.body.as_str()),
        (503, "Failover failed")
    );
}

#[tokio::test]
async fn restart_goes_through_the_agent() {
    let mut server = server(ApiSettings::default()).await;
    let answering = async {
        while let Some(command) = server.commands.recv().await {
            match command {
                Command::Restart { conditions, reply } => {
                    assert!(conditions.only_pending);
                    let _ = reply.send(RestartOutcome::Busy("reinitialize".into()));
                }
                Command::ScheduleRestart { restart, reply } => {
                    assert_eq!(
                        restart.document.get("schedule").unwrap(),
                        "2030-01-01T00:00:00+00:00"
                    );
                    let _ = reply.send(true);
                }
                Command::CancelRestart { reply } => {
                    let _ = reply.send(false);
                }
                other => panic!("{other:?}"),
            }
        }
    };
    let url = format!("http://{}/patroni", server.address);
    let client = howdah_peers::Client::new(&howdah_peers::ClientSettings::default()).unwrap();
    let asking = async {
        for (method, body, status, text) in [
            (
                Method::POST,
                r#"{"restart_pending": true}"#,
                503,
                "reinitialize already in progress",
            ),
            (
                Method::POST,
                r#"{"schedule": "2030-01-01T00:00Z"}"#,
                202,
                "Restart scheduled",
            ),
            (Method::DELETE, "", 404, "no restarts are scheduled"),
        ] {
            let answer = client
                .call(method, &url, "restart", Some(body), Duration::from_secs(15))
                .await
                .unwrap();
            assert_eq!((answer.status, answer.body.as_str()), (status, text));
        }
    };
    tokio::select! {
        () = asking => {}
        () = answering => unreachable!(),
    }
}

#[test]
fn versions_of_postgres() {
    use howdah_core::types::PgVersion;
    let parse = |text: &str| {
        howdah_view::restart::parse_version(&Value::from(text)).map(|(_, number)| number)
    };
    assert_eq!(parse("17.2"), Ok(PgVersion(170_002)));
    assert_eq!(parse("9.6.24"), Ok(PgVersion(90_624)));
    assert!(
        parse("17").is_err()
            && parse("17.x").is_err()
            && parse("9.6").is_err()
            && parse("1.2.3.4").is_err()
    );
}
