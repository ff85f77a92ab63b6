//! Requests that are refused for their caller or for their form.

use howdah_config::BasicAuth;

use super::*;

#[tokio::test]
async fn guards_come_first_and_in_order() {
    let credentials = BasicAuth {
        username: "u".into(),
        password: Secret::new("p"),
    };
    let server = server(ApiSettings {
        authentication: Some(credentials),
        ..ApiSettings::default()
    })
    .await;
    assert_eq!(
        server.ask("GET", "/config", None).await.0,
        200,
        "reading is free"
    );
    for (method, path) in [
        ("PATCH", "/config"),
        ("PUT", "/config"),
        ("POST", "/reload"),
        ("POST", "/failsafe"),
        ("DELETE", "/failsafe"),
        ("POST", "/sigterm"),
        ("POST", "/restart"),
        ("DELETE", "/restart"),
        ("POST", "/switchover"),
        ("DELETE", "/switchover"),
        ("POST", "/failover"),
        ("POST", "/reinitialize"),
        ("POST", "/citus"),
        ("POST", "/mpp"),
        ("POST", "/lease"),
        ("POST", "/ui"),
        ("POST", "/router"),
        ("DELETE", "/router"),
        ("DELETE", "/replication"),
    ] {
        let answer = server.ask(method, path, Some("{bad json")).await;
        assert_eq!(
            answer,
            (401, "no auth header received".to_owned()),
            "{method} {path}"
        );
    }
    let answer = server
        .raw("POST /reload/x HTTP/1.1\r\nHost: x\r\nConnection: close\r\nAuthorization: Basic dTpw\r\n\r\n")
        .await;
    assert!(
        answer.starts_with("HTTP/1.1 202 ") && answer.ends_with("reload scheduled"),
        "{answer}"
    );
    let answer = server
        .raw("POST /reload HTTP/1.1\r\nHost: x\r\nConnection: close\r\nAuthorization: Basic AAAA\r\n\r\n")
        .await
        .to_lowercase();
    assert!(
        answer.contains("www-authenticate: basic realm=\"patroni\""),
        "{answer}"
    );
    // New settings take effect in place.
    let mut settings = (**server.settings.borrow()).clone();
    settings.authentication = None;
    server.settings.send_replace(Arc::new(settings));
    for _ in 0..200 {
        if server.ask("POST", "/sigterm", None).await == (202, "shutdown scheduled".to_owned()) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the new settings never took effect");
}

#[tokio::test]
async fn malformed_bodies() {
    let mut server = server(ApiSettings::default()).await;
    for (body, want) in [
        (None, 411),
        (Some("{"), 400),
        (Some("[]"), 400),
        (Some("{}"), 400),
        (Some(""), 400),
    ] {
        assert_eq!(
            server.ask("PATCH", "/config", body).await.0,
            want,
            "{body:?}"
        );
    }
    assert_eq!(
        server.ask("POST", "/reinitialize", Some("{")).await.0,
        400,
        "D4"
    );
    assert!(
        server.commands.try_recv().is_err(),
        "nothing may happen after a malformed body"
    );
    assert_eq!(
        server
            .ask("POST", "/failsafe", Some(r#"{"name": "a"}"#))
            .await
            .0,
        400,
        "D8"
    );
    for (body, want) in [
        (r#"{"postgres_version": 16}"#, 400),
        (r#"{"postgres_version": "16"}"#, 400),
        (r#"{"role": "boss"}"#, 400),
        (r#"{"timeout": 0}"#, 400),
        (r#"{"colour": 1}"#, 400),
        (r#"{"schedule": "2030-01-01T00:00"}"#, 400),
        (r#"{"schedule": "2001-01-01T00:00Z"}"#, 422),
        (r#"{"schedule": "soon"}"#, 422),
    ] {
        assert_eq!(
            server.ask("POST", "/restart", Some(body)).await.0,
            want,
            "{body}"
        );
    }
    let chunked = |target: &str, body: &str| {
        format!(
            "POST {target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
            body.len()
        )
    };
    let answer = server.raw(&chunked("/restart", r#"{"colour": 1}"#)).await;
    assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");
    assert!(
        server.commands.try_recv().is_err(),
        "a body in pieces is a body"
    );
}

#[tokio::test]
async fn ipv4_callers_of_a_dual_stack_socket_are_on_an_ipv4_allowlist() {
    for (network, status) in [("127.0.0.0/8", 202), ("10.0.0.0/8", 403)] {
        let server = server(ApiSettings {
            listen: "*:0".into(),
            allowlist: vec![network.into()],
            ..ApiSettings::default()
        })
        .await;
        assert_eq!(
            server.ask("POST", "/sigterm", None).await.0,
            status,
            "D2: {network}"
        );
    }
}

#[tokio::test]
async fn names_that_are_no_text_are_refused_and_flags_are_honoured() {
    let mut server = server(ApiSettings::default()).await;
    for (path, body) in [
        ("/switchover", r#"{"leader": "a", "candidate": 5}"#),
        ("/switchover", r#"{"leader": "a", "member": ["b"]}"#),
        ("/failover", r#"{"candidate": true}"#),
        (
            "/failsafe",
            r#"{"name": 1, "conn_url": "x", "api_url": "y"}"#,
        ),
        ("/mpp", r#"{"type": "before_demote", "leader": {}}"#),
    ] {
        let (status, answer) = server.ask("POST", path, Some(body)).await;
        assert_eq!(status, 400, "{path} {body}: {answer}");
    }
    assert!(server.store.written.lock().unwrap().is_empty());
    assert!(server.commands.try_recv().is_err());
    for (endpoint, body) in [
        ("/restart", r#"{"restart_pending": false}"#),
        ("/reinitialize", r#"{"from-leader": true}"#),
        ("/reinitialize", r#"{"from_leader": "on", "force": "off"}"#),
    ] {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let length = body.len();
        let request = format!(
            "POST {endpoint} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        match server.commands.recv().await {
            Some(Command::Restart { conditions, .. }) => assert!(!conditions.only_pending, "D9"),
            Some(Command::Reinitialize {
                force, from_leader, ..
            }) => assert!(from_leader && !force, "D14: {body}"),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn a_page_of_somebody_else_can_not_act_through_a_browser() {
    let server = server(ApiSettings::default()).await;
    for (headers, status) in [
        ("", 202),
        ("Origin: http://node:8008\r\n", 202),
        (
            "Sec-Fetch-Site: same-origin\r\nOrigin: https://proxy\r\n",
            202,
        ),
        ("Origin: http://elsewhere\r\n", 403),
        ("Origin: null\r\n", 403),
        ("Sec-Fetch-Site: cross-site\r\n", 403),
        // The page's host name was pointed at this node (DNS rebinding).
        (
            "Sec-Fetch-Site: same-origin\r\nOrigin: http://a.example\r\n",
            403,
        ),
    ] {
        let (got, answer) = ask_with(&server, "POST /sigterm", headers, "").await;
        assert_eq!(got, status, "{headers:?}: {answer}");
    }
}

#[tokio::test]
async fn the_page_acts_for_those_who_are_known_only() {
    let stranger = server(ApiSettings::default()).await;
    let (status, answer) = stranger.ask("POST", "/ui", None).await;
    assert!(
        status == 403 && answer.contains("restapi.authentication"),
        "{answer}"
    );
    let mut other = server(ApiSettings::default()).await;
    other.publish(|view| view.name = name("b"));
    let credentials = BasicAuth {
        username: "u".into(),
        password: Secret::new("p"),
    };
    let mine = server(ApiSettings {
        authentication: Some(credentials),
        ..ApiSettings::default()
    })
    .await;
    let url = format!("http://{}/patroni", other.address);
    mine.store
        .cluster
        .lock()
        .unwrap()
        .members
        .insert(name("b"), member("b", &url));
    assert_eq!(mine.ask("POST", "/ui", None).await.0, 401);
    let known = "Authorization: Basic dTpw\r\n";
    assert_eq!(ask_with(&mine, "POST /ui", known, "{}").await.0, 200);
    let restart = |who: &str| format!(r#"{{"restart": "{who}"}}"#);
    let (status, _) = ask_with(&mine, "POST /ui", known, &restart("nobody")).await;
    assert_eq!(status, 404);
    let done = async {
        match other.commands.recv().await {
            Some(Command::Restart { reply, .. }) => reply.send(RestartOutcome::Done).unwrap(),
            command => panic!("{command:?}"),
        }
    };
    let body = restart("b");
    let ((status, answer), ()) = tokio::join!(ask_with(&mine, "POST /ui", known, &body), done);
    assert!(
        status == 200 && answer.ends_with("restarted successfully"),
        "{answer}"
    );
}

#[tokio::test]
async fn workers_are_members_to_their_coordinator() {
    let server = server(ApiSettings {
        allowlist_include_members: true,
        ..ApiSettings::default()
    })
    .await;
    let mut worker = Cluster::default();
    worker
        .members
        .insert(name("w"), member("w", "http://127.0.0.1:1/patroni"));
    server.store.groups.lock().unwrap().insert(2, worker);
    for (group, status) in [(None, 403), (Some(1), 403), (Some(0), 200)] {
        server.publish(|view| view.group = group);
        let answer = server.ask("POST", "/citus", Some(r#"{"type": "x"}"#)).await;
        assert_eq!(answer.0, status, "{group:?}: {}", answer.1);
    }
}

#[tokio::test]
async fn a_lease_is_extended_only_by_the_process_that_was_asked() {
    let server = server(ApiSettings::default()).await;
    server.publish(|view| view.instance = "mine".to_owned());
    let ask = async |body: &str| server.ask("POST", "/lease", Some(body)).await;
    let request = r#"{"instance": "mine", "edition": 3}"#;
    assert_eq!(ask(r#"{"instance": "mine"}"#).await.0, 400);
    assert_eq!(ask(request).await.0, 503, "it has not read the store");
    server.publish(|view| view.ledger.grantor().close(Some(2)));
    assert_eq!(ask(&request.replace("mine", "other")).await.0, 409);
    let (status, grant) = ask(request).await;
    let grant: Value = serde_json::from_str(&grant).unwrap();
    assert_eq!((status, grant["closed"].as_u64()), (200, Some(2)));
}
