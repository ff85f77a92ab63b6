//! What the commands do on a terminal: colours, watches, the pager and the editor.

use super::fixed_store::FixedStore;
use super::{CapturedOutput, VARIABLES, name, plain, run_in, run_on, run_with};

#[tokio::test]
async fn a_terminal_gets_colours_unless_it_wants_none() {
    let store = FixedStore::new(plain());
    for (extra, on_terminal, coloured) in [
        (None, true, true),
        (None, false, false),
        (Some(("NO_COLOR", "1")), true, false),
        (Some(("TERM", "dumb")), true, false),
    ] {
        let mut variables = VARIABLES.to_vec();
        variables.extend(extra);
        let (out, err) = (CapturedOutput::default(), CapturedOutput::default());
        run_on(&variables, &store, "list", "", (&out, &err), on_terminal).await;
        let text = out.text();
        assert_eq!(text.contains("\x1b["), coloured, "{extra:?}: {text}");
        assert_eq!(text.contains("\x1b[1;32mLeader\x1b[0m"), coloured);
        let mut plain = text.clone();
        for code in ["\x1b[1;32m", "\x1b[32m", "\x1b[31m", "\x1b[33m", "\x1b[0m"] {
            plain = plain.replace(code, "");
        }
        assert_eq!(
            plain,
            run_with(&store, "list", "").await.out,
            "colours take no room"
        );
    }
}

#[tokio::test]
async fn a_watch_is_written_in_place_on_a_terminal_and_appended_elsewhere() {
    for on_terminal in [true, false] {
        let store = FixedStore::new(plain());
        let (out, err) = (CapturedOutput::default(), CapturedOutput::default());
        let outputs = (&out, &err);
        let watching = run_on(&VARIABLES, &store, "list -w 0.01", "", outputs, on_terminal);
        let seen = async {
            let until = |what: &'static str| {
                let out = out.clone();
                async move {
                    while !out.text().contains(what) {
                        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
                    }
                }
            };
            until("pg-c").await;
            store.cluster.lock().unwrap().members.remove(&name("pg-b"));
            let length = out.text().len();
            let one_more = async {
                while !out.text()[length..].contains("pg-c")
                    || out.text()[length..].matches("Cluster: demo").count() < 3
                {
                    tokio::time::sleep(std::time::Duration::from_millis(5)).await;
                }
            };
            one_more.await;
        };
        tokio::select! {
            code = watching => panic!("the watch ended with {code}"),
            () = seen => {}
            () = tokio::time::sleep(std::time::Duration::from_secs(20)) => panic!("{}", out.text()),
        }
        let text = out.text();
        assert_eq!(text.contains("\x1b[H"), on_terminal);
        let last = text.rsplit("+ Cluster: demo").next().unwrap();
        assert!(!last.contains("pg-b"), "{last}");
        if on_terminal {
            let round = text.split("\x1b[H").nth(1).unwrap();
            assert!(round.ends_with("\x1b[K\n\x1b[J"), "{round:?}");
        }
    }
}

#[tokio::test]
async fn an_editor_that_empties_the_file_or_leaves_it_changes_nothing() {
    let store = FixedStore::new(plain());
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path().to_str().unwrap();
    for (editor, code, says) in [
        (
            "truncate -s 0",
            1,
            "must be a YAML mapping; nothing was changed",
        ),
        ("sed -i d", 1, "must be a YAML mapping; nothing was changed"),
        (
            "sed -i s/.*/-\\ a/",
            1,
            "must be a YAML mapping; nothing was changed",
        ),
        ("true", 0, "Not changed"),
        ("false", 1, "Editor exited with return code 1"),
    ] {
        let mut variables = VARIABLES.to_vec();
        variables.extend([("EDITOR", editor), ("TMPDIR", folder)]);
        let ran = run_in(&variables, &store, "edit-config", "y\n").await;
        let said = format!("{}{}", ran.out, ran.err);
        assert_eq!(ran.code, code, "{editor}: {said}");
        assert!(said.contains(says), "{editor}: {said}");
        assert!(store.written.lock().unwrap().is_empty(), "{editor}");
    }
    let mut variables = VARIABLES.to_vec();
    variables.extend([("EDITOR", "sed -i s/30/20/"), ("TMPDIR", folder)]);
    let ran = run_in(&variables, &store, "edit-config", "y\n").await;
    assert!(
        ran.out.ends_with("Configuration changed\n"),
        "{}{}",
        ran.out,
        ran.err
    );
    assert_eq!(
        std::fs::read_dir(folder).unwrap().count(),
        0,
        "no file is left behind"
    );
}

#[tokio::test]
async fn on_a_terminal_the_pager_shows_what_changes() {
    let folder = tempfile::tempdir().unwrap();
    let page = folder.path().join("page");
    let pager = format!("cp /dev/stdin '{}'", page.display());
    let variables = [
        ("PATRONI_SCOPE", "demo"),
        ("PATRONI_ETCD3_HOSTS", "localhost:2379"),
        ("NO_COLOR", "1"),
        ("PAGER", &pager),
    ];
    let (store, out) = (FixedStore::new(plain()), CapturedOutput::default());
    let line = "edit-config -s ttl=40";
    let code = run_on(&variables, &store, line, "n\n", (&out, &out), true).await;
    assert_eq!(
        (code, out.text().as_str()),
        (0, "Apply these changes? [y/N]: ")
    );
    let page = std::fs::read_to_string(page).unwrap();
    assert!(page.contains("\n-ttl: 30\n+ttl: 40\n"), "{page}");
}
