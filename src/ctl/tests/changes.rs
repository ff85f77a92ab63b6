//! The commands that change a cluster.

use howdah_config::FakeEnvironment;
use howdah_core::types::Revision;
use howdah_member::dcs::Document;

use super::super::*;
use super::fixed_store::FixedStore;
use super::{CapturedOutput, VARIABLES, name, plain, run_in, run_with, stub, wait_for_members};

#[tokio::test]
async fn editing_the_configuration() {
    let store = FixedStore::new(plain());
    assert_eq!(
        run_with(&store, "edit-config -s ttl=30 --force", "")
            .await
            .out,
        "Not changed\n"
    );
    let ran = run_with(&store, "edit-config -p work_mem=8MB -s loop_wait=5", "n\n").await;
    assert_eq!(
        (ran.code, store.written.lock().unwrap().len()),
        (0, 0),
        "{}",
        ran.out
    );
    let ran = run_with(&store, "edit-config -s loop_wait=5", "y\n").await;
    let want = "--- \n+++ \n@@ -1 +1,2 @@\n+loop_wait: 5\n ttl: 30\nApply these changes? [y/N]: Configuration changed\n";
    assert_eq!((ran.code, ran.out.as_str()), (0, want));
    let (document, value, expect) = store.written.lock().unwrap().pop().unwrap();
    assert_eq!(
        (document, value.as_str(), expect),
        (
            Document::Config,
            r#"{"ttl":30,"loop_wait":5}"#,
            howdah_member::dcs::Expect::At(Revision(5))
        )
    );
    let ran = run_with(&store, "edit-config --apply -", "ttl: 20\n").await;
    assert!(
        ran.code == 0 && ran.out.ends_with("Use --force option to apply changes\n"),
        "{}",
        ran.out
    );
    let ran = run_with(
        &store,
        "edit-config --replace - --force --quiet",
        "ttl: 20\n",
    )
    .await;
    assert_eq!((ran.code, ran.out.as_str()), (0, "Configuration changed\n"));
    let ran = run_with(&store, "edit-config --replace - --force", "- a\n").await;
    assert_eq!(ran.code, 1, "C4: {}", ran.out);
    store.cluster.lock().unwrap().config = None;
    let ran = run_with(&store, "edit-config -s a=1", "").await;
    assert_eq!(
        (ran.code, ran.err.as_str()),
        (
            1,
            "Error: The config key does not exist in the cluster demo\n"
        )
    );
}

#[tokio::test]
async fn pause_and_its_refusals() {
    let store = FixedStore::new(plain());
    let ran = run_with(&store, "resume", "").await;
    assert_eq!(
        (ran.code, ran.err.as_str()),
        (1, "Error: Cluster is not paused\n")
    );
    let ran = run_with(&store, "pause", "").await;
    assert_eq!(
        (ran.code, ran.err.as_str()),
        (1, "Error: Can not find accessible cluster member\n")
    );
}

#[tokio::test]
async fn settings_change_although_no_member_can_check_them() {
    const TROUBLED: &[(&str, u16, &str)] = &[("POST /config", 503, "")];
    const PATRONI: &[(&str, u16, &str)] = &[("POST /config", 501, "")];
    for (answers, warns) in [(TROUBLED, true), (PATRONI, false)] {
        let url = stub(answers).await;
        let mut data = plain();
        for member in data.members.values_mut() {
            member.api_url = Some(url.clone());
        }
        let store = FixedStore::new(data);
        let ran = run_with(&store, "edit-config -p work_mem=8MB --force -q", "").await;
        assert_eq!((ran.code, ran.out.as_str()), (0, "Configuration changed\n"));
        assert_eq!(
            ran.err.contains("no member could check"),
            warns,
            "{}",
            ran.err
        );
    }
}

#[tokio::test]
async fn a_document_may_not_pass_the_size_limit_but_may_change_beyond_it() {
    let store = FixedStore::new(plain());
    let notes = "x".repeat(512 << 10);
    let line = format!(
        "edit-config -s a={0} -s b={0} --force -q",
        &notes[..300_000]
    );
    let ran = run_with(&store, &line, "").await;
    assert!(ran.code == 1 && ran.err.contains("512 KiB"), "{}", ran.err);
    if let Some(config) = &mut store.cluster.lock().unwrap().config {
        config.data.insert("notes".to_owned(), notes.into());
    }
    let ran = run_with(&store, "edit-config -s ttl=40 --force -q", "").await;
    assert_eq!(ran.out, "Configuration changed\n", "{}", ran.err);
}

#[tokio::test]
async fn a_pause_ends_and_settings_change_although_the_store_has_lost_them() {
    const IGNORANT: &[(&str, u16, &str)] = &[("GET /config", 502, ""), ("PATCH /config", 503, "")];
    const IN_FORCE: &str = r#"{"pause": true, "standby_cluster": {"host": "far"}}"#;
    const KNOWING: &[(&str, u16, &str)] = &[
        ("GET /config", 200, IN_FORCE),
        ("PATCH /config", 200, "{}"),
        ("POST /config", 200, "{}"),
    ];
    let (ignorant, knowing) = (stub(IGNORANT).await, stub(KNOWING).await);
    let mut data = plain();
    (data.config, data.config_revision, data.leader) = (None, None, None);
    for (name, member) in &mut data.members {
        let url = if name.as_str() == "pg-b" {
            &knowing
        } else {
            &ignorant
        };
        member.api_url = Some(url.clone());
    }
    let store = FixedStore::new(data);
    let ran = run_with(&store, "resume", "").await;
    let resumed = "Success: cluster management is resumed\n";
    assert_eq!((ran.code, ran.out.as_str()), (0, resumed), "{}", ran.err);
    let ran = run_with(&store, "pause", "").await;
    assert_eq!(ran.err, "Error: Cluster is already paused\n");
    let ran = run_with(&store, "show-config", "").await;
    assert!(ran.out.contains("host: far"), "{}", ran.out);
    let ran = run_with(&store, "edit-config -s pause=null --force", "").await;
    assert!(ran.out.ends_with("Configuration changed\n"), "{}", ran.err);
    let written = store.written.lock().unwrap().pop().unwrap();
    let kept = r#"{"standby_cluster":{"host":"far"}}"#.to_owned();
    assert_eq!(
        written,
        (Document::Config, kept, howdah_member::dcs::Expect::Absent)
    );
}

#[tokio::test]
async fn a_masked_configuration_does_not_replace_a_lost_one() {
    const MASKED: &str = r#"{"postgresql": {"pg_hba": ["<hidden>"]}}"#;
    let url = stub(&[("GET /config", 200, MASKED)]).await;
    let mut data = plain();
    (data.config, data.config_revision) = (None, None);
    for member in data.members.values_mut() {
        member.api_url = Some(url.clone());
    }
    let store = FixedStore::new(data);
    let ran = run_with(&store, "edit-config -s ttl=40 --force", "").await;
    assert_eq!(ran.code, 1, "{}", ran.out);
    assert!(store.written.lock().unwrap().is_empty());
}

#[tokio::test]
async fn switchover_checks_and_fallback() {
    let store = FixedStore::new(plain());
    for (line, input, want) in [
        (
            "switchover --leader pg-b --force",
            "",
            "Member pg-b is not the leader of cluster demo",
        ),
        (
            "switchover --candidate pg-a --force",
            "",
            "Member pg-a is already the leader of cluster demo",
        ),
        (
            "switchover --candidate nobody --force",
            "",
            "Member nobody does not exist in cluster demo or is tagged as nofailover",
        ),
        ("switchover", "\n\n\nn\n", "Aborting switchover"),
        (
            "switchover --scheduled soon",
            "\n\n",
            "Unable to parse scheduled timestamp (soon). It should be in an unambiguous format (e.g. ISO 8601)",
        ),
        (
            "failover --force",
            "",
            "Failover could be performed only to a specific candidate",
        ),
    ] {
        let ran = run_with(&store, line, input).await;
        assert_eq!(
            (ran.code, ran.err),
            (1, format!("Error: {want}\n")),
            "{line}: {}",
            ran.out
        );
    }
    let ran = run_with(&store, "switchover", "").await;
    assert_eq!((ran.code, ran.err.as_str()), (1, "Aborted!\n"));
    assert!(ran.out.ends_with("\nPrimary [pg-a]: "), "{}", ran.out);
    assert!(store.written.lock().unwrap().is_empty());
    // No member has a REST address here: the request was never sent, so the store is written.
    let ran = run_with(&store, "switchover --candidate pg-b --force", "").await;
    assert!(
        ran.code == 0
            && ran
                .out
                .contains(" Could not switchover using Patroni api, falling back to DCS\n"),
        "{}",
        ran.out
    );
    let (document, value, _) = store.written.lock().unwrap().pop().unwrap();
    assert_eq!(
        (document, value.as_str()),
        (Document::Failover, r#"{"leader":"pg-a","member":"pg-b"}"#)
    );
    let mut empty = plain();
    empty.leader = None;
    let ran = run_with(&FixedStore::new(empty), "switchover --force", "").await;
    assert_eq!(ran.err, "Error: This cluster has no leader\n");
}

#[tokio::test]
async fn members_are_selected_and_confirmed() {
    let store = FixedStore::new(plain());
    for (line, input, want) in [
        ("reload demo nobody", "", "No 'any' among provided members"),
        ("reinit demo pg-a", "", "No replica among provided members"),
        ("reload demo -r replica", "n\n", "Aborted reload"),
        (
            "restart demo pg-b --pg-version 17 --force",
            "",
            "Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: 17",
        ),
    ] {
        let ran = run_with(&store, line, input).await;
        assert_eq!(
            (ran.code, ran.err),
            (1, format!("Error: {want}\n")),
            "{line}: {}",
            ran.out
        );
    }
    let ran = run_with(&store, "reload demo pg-b nobody --force", "").await;
    assert!(
        ran.code == 1 && ran.out.contains("\nFailed: reload for member pg-b, "),
        "{}",
        ran.out
    );
    assert!(
        ran.err.contains("nobody is not among the 'any' members"),
        "C7: {}",
        ran.err
    );
    let ran = run_with(&store, "--strict-exit reload demo pg-b --force", "").await;
    assert_eq!(ran.code, 1, "C1");
    for line in ["flush demo", "flush demo pg-a"] {
        let ran = run_with(&store, line, "").await;
        let want = "Error: the last argument must be restart or switchover\n";
        assert!(ran.code == 2 && ran.err.ends_with(want), "{}", ran.err);
        assert!(
            ran.err.starts_with("Usage: patronictl flush "),
            "{}",
            ran.err
        );
    }
    let ran = run_with(&store, "flush demo switchover", "").await;
    assert_eq!(
        (ran.code, ran.out.as_str()),
        (0, "No pending scheduled switchover\n")
    );
    let ran = run_with(&store, "flush demo pg-b restart --force", "").await;
    assert!(
        ran.out.ends_with("No scheduled restart for member pg-b\n"),
        "{}",
        ran.out
    );
}

#[tokio::test]
async fn removal_asks_three_times() {
    let store = FixedStore::new(plain());
    for (input, want) in [
        ("other\n", "Cluster names specified do not match"),
        ("demo\nyes\n", "You did not exactly type \"Yes I am aware\""),
        (
            "demo\nYes I am aware\npg-b\n",
            "You did not specify the current leader of the cluster",
        ),
    ] {
        let ran = run_with(&store, "remove demo", input).await;
        assert_eq!((ran.code, ran.err), (1, format!("Error: {want}\n")));
    }
    assert_eq!(
        run_with(&store, "remove demo", "demo\nYes I am aware\npg-a\n")
            .await
            .code,
        0
    );
}

#[tokio::test]
async fn a_pause_that_a_living_member_does_not_recognize_is_no_success() {
    let (paused, resumed, without_the_dead) = tokio::join!(
        wait_for_members("pause", false, true),
        wait_for_members("resume", true, true),
        wait_for_members("pause", false, false),
    );
    let said = |command: &str, end: &str| {
        format!("'{command}' request sent, waiting until it is recognized by all nodes\n{end}\n")
    };
    let late = "pg-b members didn't recognized pause state after 1 seconds";
    assert_eq!(paused, (1, said("pause", late)));
    assert_eq!(resumed, (1, said("resume", late)));
    let done = "Success: cluster management is paused";
    assert_eq!(without_the_dead, (0, said("pause", done)));
}

#[tokio::test]
async fn only_commands_that_talk_to_members_need_certificates() {
    let store = FixedStore::new(plain());
    let mut variables = VARIABLES.to_vec();
    variables.push(("PATRONI_CTL_CERTFILE", "/nonexistent/ctl.crt"));
    for line in [
        "list -f json",
        "topology",
        "dsn",
        "query -c x -m nobody",
        "history",
        "show-config",
        "edit-config -s ttl=40 --force",
        "flush demo switchover",
    ] {
        let ran = run_in(&variables, &store, line, "").await;
        assert_eq!((ran.code, ran.err.as_str()), (0, ""), "{line}");
    }
    store.written.lock().unwrap().clear();
    for line in ["reload demo --force", "pause", "switchover --force"] {
        let ran = run_in(&variables, &store, line, "").await;
        let names_it = ran.err.starts_with("Error: /nonexistent/ctl.crt: ");
        assert!(ran.code == 1 && names_it, "{line}: {}", ran.err);
    }
    assert!(store.written.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_member_that_goes_away_while_it_is_rebuilt_is_not_waited_for_without_end() {
    let (out, environment) = (CapturedOutput::default(), FakeEnvironment::default());
    let open = |_: Config, _: Identity| -> BoxFuture<'static, anyhow::Result<Store>> {
        Box::pin(async { anyhow::bail!("nobody needs the store") })
    };
    let mut screen = Screen {
        out: Box::new(out.clone()),
        err: Box::new(out.clone()),
        input: Box::new(std::io::empty()),
        is_terminal: false,
        colours: false,
    };
    let mut session = Session {
        arguments: Globals {
            member_file: None,
            config_file: None,
            dcs_url: None,
            insecure: false,
        },
        environment: &environment,
        opener: &open,
        local_server: |_| unreachable!(),
        screen: &mut screen,
    };
    let client = Client::new(&ClientSettings::default()).unwrap();
    let gone = plain().members.remove(&name("pg-c")).unwrap();
    let peers = Members::new(client, "demo", Vec::new());
    let waiting = session.await_rebuilt(&peers, vec![gone], Duration::ZERO);
    let done = tokio::time::timeout(Duration::from_secs(20), waiting).await;
    assert!(matches!(done, Ok(Err(Failure::Refused))), "{done:?}");
    let want = "Failed: reinitialize for member pg-c, (no REST address in its member document)\n";
    assert_eq!(out.text(), want);
}
