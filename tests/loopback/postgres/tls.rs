//! Compares the agent's TLS with libpq's, for certificates that only OpenSSL makes.

use std::process::Command;

use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::sql::Target;

use crate::cluster::{Cluster, drop_root};

/// Makes `ca`, `middle` and `other`, which are authorities, and one certificate of each kind with the common name `$1`.
const MAKE: &str = r#"
umask 077
key="-nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
for name in ca other; do openssl req -x509 $key -subj /CN=$name -keyout $name.key -out $name.crt; done
openssl req -x509 $key -subj /CN=middle -CA ca.crt -CAkey ca.key -keyout middle.key -out middle.crt
openssl req -x509 $key -subj "/CN=$1" -keyout manual.key -out manual.crt
issue() { name=$1 subject=$2; shift 2; openssl req -new $key -subj "/CN=$subject" -keyout $name.key | openssl x509 -req -out $name.crt "$@"; }
openssl req -new -nodes -subj /CN=citus-auto-ssl -keyout citus.key -out citus.csr
openssl x509 -req -in citus.csr -signkey citus.key -out citus.crt
issue signed "$1" -CA ca.crt -CAkey ca.key
issue expired "$1" -CA ca.crt -CAkey ca.key -days -1
issue revoked "$1" -CA ca.crt -CAkey ca.key
issue chained "$1" -CA middle.crt -CAkey middle.key
cat middle.crt >>chained.crt
issue forged "$1" -CA signed.crt -CAkey signed.key
cat signed.crt >>forged.crt
echo subjectAltName=DNS:db.example >names
issue renamed "$1" -CA ca.crt -CAkey ca.key -extfile names
printf '[ca]\ndefault_ca=a\n[a]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\n' >ca.cnf
: >index; echo 01 >number
openssl ca -config ca.cnf -cert ca.crt -keyfile ca.key -revoke revoked.crt
openssl ca -config ca.cnf -cert ca.crt -keyfile ca.key -gencrl -crldays 1 -out ca.crl
openssl x509 -in signed.crt -noout -text | grep -q 'Version: 1 '
"#;

#[tokio::test]
async fn certificates_of_version_1_and_without_alternative_names_count_as_in_libpq() {
    drop_root();
    let cluster = Cluster::create();
    let dir = &cluster.settings.data_dir;
    let mut make = Command::new("sh");
    make.args(["-ec", MAKE, "sh", "localhost"]).current_dir(dir);
    let made = make.output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let file = |name: &str, ending: &str| format!("{}/{name}.{ending}", dir.display());
    cluster.configure("ssl = on\n");

    let mut accepted = Vec::new();
    for (kind, own_root) in [
        ("citus", "citus"),
        ("manual", "manual"),
        ("signed", "ca"),
        ("chained", "ca"),
        ("renamed", "ca"),
        ("expired", "ca"),
        ("revoked", "ca"),
        ("forged", "ca"),
    ] {
        for ending in ["crt", "key"] {
            std::fs::copy(file(kind, ending), file("server", ending)).unwrap();
        }
        let server = cluster.start().await;
        for (mode, root) in [
            ("prefer", None),
            ("require", None),
            ("require", Some("other")),
            ("verify-ca", Some("other")),
            ("verify-ca", Some(own_root)),
            ("verify-full", Some(own_root)),
        ] {
            let mut settings = cluster.settings.clone();
            settings.use_unix_socket = false;
            let login = &mut settings.superuser;
            login.sslmode = Some(mode.to_owned());
            login.sslrootcert = root.map(|root| file(root, "crt"));
            login.sslcrl = (kind == "revoked").then(|| file("ca", "crl"));
            (login.sslcert, login.sslkey) =
                (Some(file("signed", "crt")), Some(file("signed", "key")));
            let query = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
            let ours = match Target::local(&settings).connect().await {
                Ok(session) => session.query_one(query, &[]).await.unwrap().get(0),
                Err(_) => false,
            };
            let version = howdah_core::types::PgVersion(150_000);
            let mut psql = settings.client("dbname", "psql", "postgres", version);
            let libpq = psql.args(["-XAtc", query]).output().await.unwrap();
            assert_eq!(
                ours,
                libpq.stdout == b"t\n",
                "{kind} {mode} {root:?}: {libpq:?}"
            );
            accepted.extend((ours && root.is_some()).then(|| format!("{kind} {mode}")));
        }
        let stopped = stop::stop(&cluster.settings, &server, Mode::Fast, None, &mut ()).await;
        stopped.unwrap();
    }
    let wanted = "citus verify-ca, manual verify-ca, manual verify-full, signed verify-ca, signed verify-full, \
        chained verify-ca, chained verify-full, renamed verify-ca";
    assert_eq!(accepted.join(", "), wanted);
}

#[tokio::test]
async fn a_required_channel_binding_is_made_or_the_login_fails() {
    drop_root();
    let cluster = Cluster::create();
    let dir = &cluster.settings.data_dir;
    let rules = "host all bound all scram-sha-256\nhost all all all trust\nlocal all all trust\n";
    std::fs::write(dir.join("pg_hba.conf"), rules).unwrap();
    let mut settings = cluster.settings.clone();
    settings.use_unix_socket = false;
    settings.superuser.username = Some("bound".to_owned());
    settings.superuser.password = Some(howdah_core::secret::Secret::new("word"));
    settings.superuser.channel_binding = Some("require".to_owned());
    for (ssl, key) in [
        ("off", "rsa:2048"),
        ("on", "rsa:2048"),
        ("on", "rsa:2048 -sha512 -sigopt rsa_padding_mode:pss"),
        ("on", "ec -pkeyopt ec_paramgen_curve:P-256 -sha384"),
    ] {
        let make = format!(
            "openssl req -x509 -nodes -newkey {key} -subj /CN=db -keyout server.key -out server.crt"
        );
        let made = Command::new("sh")
            .args(["-c", &make])
            .current_dir(dir)
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
        cluster.configure(&format!("ssl = {ssl}\n"));
        let server = cluster.start().await;
        let session = Target::local(&cluster.settings).connect().await.unwrap();
        session
            .execute("DROP ROLE IF EXISTS bound; CREATE ROLE bound LOGIN PASSWORD 'word'")
            .await
            .unwrap();
        let login = Target::local(&settings)
            .connect()
            .await
            .map(|it| it.refused().is_none());
        assert_eq!(matches!(login, Ok(true)), ssl == "on", "{key}: {login:?}");
        let stopped = stop::stop(&cluster.settings, &server, Mode::Fast, None, &mut ()).await;
        stopped.unwrap();
    }
}
