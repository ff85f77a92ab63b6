//! Runs `.ci/publish` in a repository of its own, with stand-ins for Docker and for the builds.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use tempfile::TempDir;

/// Records its calls. It fails those that contain `BROKEN`, and its registry has the images in `PUBLISHED`.
const DOCKER: &str = r#"#!/bin/sh
echo "$*" >>calls
case "$*" in
    *"$BROKEN"*) echo "503 Service Unavailable" >&2; exit 1 ;;
    "version "*) echo amd64 ;;
    "manifest inspect "*) case " $PUBLISHED " in *" $3 "*) ;; *) echo "no such manifest: $3" >&2; exit 1 ;; esac ;;
esac
"#;
const IMAGE: &str = "#!/bin/sh\nexec docker build \"$2\" from $PG_OLDER\n";

struct Outcome {
    is_success: bool,
    printed: String,
    calls: String,
}

fn publish(arguments: &str, published: &str, broken: Option<&str>) -> Outcome {
    run(&format!(".ci/publish {arguments}"), published, broken)
}

fn run(commands: &str, published: &str, broken: Option<&str>) -> Outcome {
    let folder = TempDir::new().unwrap();
    let files = [
        (".ci/publish", include_str!("../../../.ci/publish")),
        ("bin/docker", DOCKER),
        ("docker/image.sh", IMAGE),
        ("Makefile", "binary:\n"),
        ("Cargo.toml", "version = \"1.10.0\"\n"),
    ];
    for (name, text) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let script = format!(
        "git init -q; git -c user.name=test -c user.email=test@example.org commit -q --allow-empty -m first
        for tag in v1.9.0 v1.10.0 v1.11.0 v2.0.0-rc1; do git tag $tag; done
        : >calls; PATH=$PWD/bin:$PATH; export GITHUB_OUTPUT=outputs; {commands}"
    );
    let output = Command::new("sh")
        .args(["-ec", &script])
        .current_dir(folder.path())
        .env("PUBLISHED", published)
        .env("BROKEN", broken.unwrap_or("nothing"))
        .output()
        .unwrap();
    Outcome {
        is_success: output.status.success(),
        printed: String::from_utf8(output.stdout).unwrap(),
        calls: fs::read_to_string(folder.path().join("calls")).unwrap(),
    }
}

#[test]
fn a_release_needs_the_tag_of_its_version() {
    let accepts = |tag: &str| publish(&format!("check {tag}"), "", None).is_success;
    assert!(accepts("v1.10.0"));
    assert!(!accepts("v1.9.0") && !accepts("v1.10.0-rc1"));
}

#[test]
fn the_newest_release_is_the_newest_that_has_images() {
    let published = "h:pg13-1.9.0 h:pg17-1.10.0 h:pg17-2.0.0-rc1";
    for (tested, newest) in [
        ("", "v1.10.0\n"),
        ("v1.9.0", "v1.10.0\n"),
        ("v1.11.0", "v1.11.0\n"),
    ] {
        let outcome = publish(&format!("newest h {tested}"), published, None);
        assert_eq!(outcome.printed, newest);
    }
    let unsure = publish("newest h", published, Some("pg17-1.10.0"));
    assert!(!unsure.is_success && unsure.printed.is_empty());
}

#[test]
fn an_image_that_fails_holds_back_no_other() {
    let count = |outcome: &Outcome, call: &str| {
        let calls = outcome.calls.lines();
        calls.filter(|it| it.starts_with(call)).count()
    };
    let whole = publish("build h", "", None);
    assert!(whole.is_success);
    let built = publish("build h", "", Some("build h:pg13-"));
    assert!(!built.is_success);
    assert_eq!(count(&built, "push"), count(&whole, "push") - 2);
    let upgrade = "build h:pg17-upgrade-1.10.0-amd64 from";
    assert_eq!(count(&whole, &format!("{upgrade} 13 14 15 16")), 1);
    assert_eq!(count(&built, &format!("{upgrade} h:pg13 14 15 16")), 1);

    let joined = publish("join h", "", Some("create h:pg13-"));
    assert!(!joined.is_success);
    assert_eq!(count(&joined, "manifest push --purge h:pg13"), 0);
    assert_eq!(count(&joined, "manifest push --purge h:latest"), 2);
}

#[test]
fn a_tag_never_joins_the_images_of_two_runs() {
    let commands = ".ci/publish build h
        sed -i s/amd64/arm64/ bin/docker
        BROKEN='build h:pg18-1' .ci/publish build h || true
        BUILT=$(cut -d= -f2 outputs | xargs) .ci/publish join h";
    let joined = run(commands, "", None);
    assert!(!joined.is_success);
    assert!(!joined.calls.contains("manifest push --purge h:pg18\n"));
    assert!(joined.calls.contains("manifest push --purge h:pg17\n"));
}
