//! A plain PostgreSQL server named `old`, members in the production mode that it moves into, and a client that knows the addresses of both.

use std::time::Duration;

use super::docker::{
    Container, Lab, docker, image, image_of_major, try_run_once, wait_for, wait_until,
};

pub const PATIENCE: Duration = Duration::from_secs(180);

/// The old server's superuser. Its password, like that of every role, is its name followed by `-password`.
pub const PROVIDER: &str = "provider";

const OLD_SERVER: &str = r#"
    export PGDATA=/var/lib/postgresql/data PATH=/usr/lib/postgresql/$PG_MAJOR/bin:$PATH
    [ -e $PGDATA/PG_VERSION ] || initdb -N -U provider --pwfile <(echo provider-password) -E UTF8 --locale en_US.UTF-8 -A trust
    printf '%s\n' 'local all all trust' 'host all all all md5' 'host replication all all md5' >$PGDATA/pg_hba.conf
    cd $PGDATA
    openssl req -x509 -nodes -subj /CN=old -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout old.key -out old.crt
    printf '%s\n' 'ssl = on' "ssl_cert_file = 'old.crt'" "ssl_key_file = 'old.key'" >>postgresql.auto.conf
    exec postgres -k /tmp -c listen_addresses='*' -c wal_level=logical -c max_connections=120"#;

/// One commit that the client saw succeed.
#[derive(Debug, Clone, Copy)]
pub struct Commit {
    pub number: u64,
    /// In seconds.
    pub time: f64,
    pub is_at_source: bool,
}

pub struct Scene {
    pub old: Container,
    pub members: Vec<Container>,
    pub client: Container,
    /// The members' image.
    pub image: String,
    /// Further options of `docker run` for the members.
    pub options: Vec<String>,
    pub lab: Lab,
}

impl Scene {
    /// Starts the old server, with TLS settings of its own.
    pub fn new(story: &str, major: u32) -> Scene {
        Scene::in_lab(Lab::new(story), major, &[])
    }

    /// Like [`Scene::new`], with `more` options of `docker run` for the old server.
    pub fn in_lab(lab: Lab, major: u32, more: &[&str]) -> Scene {
        let options = [
            "--no-healthcheck",
            "-e",
            "PGHOST=/tmp",
            "--entrypoint",
            "bash",
        ];
        let old = lab.run(
            "old",
            &image_of_major(major),
            &[&options, more].concat(),
            &["-ec", OLD_SERVER],
        );
        let options = [
            "--no-healthcheck",
            "-e",
            "RES_OPTIONS=timeout:1 attempts:1",
            "--entrypoint",
            "sleep",
        ];
        let client = lab.run("client", &image(), &options, &["infinity"]);
        wait_until("the old server starts", PATIENCE, || {
            psql(&old, PROVIDER, "postgres", "SELECT").is_ok()
        });
        Scene {
            old,
            members: Vec::new(),
            client,
            image: image(),
            options: Vec::new(),
            lab,
        }
    }

    /// Starts the members, which move the old server in as `login`. Without a route, they import it.
    pub fn start_members(&mut self, count: usize, route: &str, login: &str, more: &[&str]) {
        let names: Vec<String> = (1..=count).map(|number| format!("db{number}")).collect();
        let secret = try_run_once(&[&image(), "howdah", "secret"]).unwrap();
        let settings = [
            format!("PATRONI_MEMBERS={}", names.join(",")),
            format!("PATRONI_SECRET={secret}"),
            format!(
                "PATRONI_IMPORT_FROM=postgresql://{login}:{login}-password@old/app?sslmode=require"
            ),
            format!("PATRONI_IMPORT_FOLLOW={route}"),
            "PATRONI_APPLICATION_USERNAME=app".to_owned(),
            "PATRONI_APPLICATION_PASSWORD=app-password".to_owned(),
        ];
        let settings = settings
            .iter()
            .filter(|it| !it.ends_with('='))
            .map(String::as_str)
            .chain(more.iter().copied());
        let options: Vec<&str> = settings
            .flat_map(|it| ["-e", it])
            .chain(["--memory", "1g", "--no-healthcheck"])
            .chain(self.options.iter().map(String::as_str))
            .collect();
        self.members = names
            .iter()
            .map(|name| self.lab.run(name, &self.image, &options, &[]))
            .collect();
    }

    pub fn at_source(&self, database: &str, statement: &str) -> String {
        psql(&self.old, PROVIDER, database, statement).unwrap()
    }

    pub fn at_member(
        &self,
        member: &Container,
        database: &str,
        statement: &str,
    ) -> Result<String, String> {
        psql(member, "postgres", database, statement)
    }

    /// Runs `patronictl` on a member that runs.
    pub fn ctl(&self, arguments: &[&str]) -> Result<String, String> {
        let member = self.members.iter().find(|it| it.is_running()).unwrap();
        member.exec(&[&["patronictl", "--strict-exit"], arguments].concat())
    }

    /// Waits until `move status` has this text, and returns all of it.
    pub fn await_status(&self, wanted: &str) -> String {
        wait_for(
            &format!("the move's status has {wanted:?}"),
            PATIENCE,
            || {
                self.ctl(&["move", "status"])
                    .ok()
                    .filter(|it| it.contains(wanted))
            },
        )
    }

    fn list(&self) -> Vec<serde_json::Value> {
        let list = self.ctl(&["list", "-f", "json"]).unwrap_or_default();
        serde_json::from_str(&list).unwrap_or_default()
    }

    /// Waits for a leader whose container runs.
    pub fn leader(&self) -> Container {
        wait_for("a member leads", PATIENCE, || {
            let list = self.list();
            let leader = list.iter().find(|it| {
                it["Role"]
                    .as_str()
                    .is_some_and(|role| role.ends_with("Leader"))
            })?;
            self.members
                .iter()
                .find(|it| leader["Member"] == it.name && it.is_running())
                .cloned()
        })
    }

    /// Waits until all other members stream from the leader, as its synchronous standbys if it is a primary.
    pub fn await_members(&self) {
        wait_until("all members stream", PATIENCE, || {
            let ready = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND application_name ~ '^db' AND (pg_is_in_recovery() OR sync_state = 'quorum')";
            self.at_member(&self.leader(), "template1", ready)
                == Ok((self.members.len() - 1).to_string())
        });
    }

    /// Starts a client that calls `work(n)` in the database `app`, for one number after the other, and each time on a new connection.
    pub fn start_writing(&self) {
        let script = "cd /tmp; n=0; while :; do
            if [ -e hold ]; then touch held; sleep 0.05; continue; fi
            n=$((n + 1))
            side=$(PGPASSWORD=app-password psql -XAtw -c \"SELECT current_setting('cluster_name') = '' FROM work($n)\" \
                'host=db1,db2,db3,old port=5000,5000,5000,5432 dbname=app user=app connect_timeout=5' 2>>errors) && echo $n $EPOCHREALTIME $side >>written
            done";
        docker(&["exec", "-d", &self.client.full, "bash", "-c", script]);
    }

    /// Returns once the client has no transaction under way, and begins none.
    pub fn hold_client(&self) {
        self.client
            .shell("rm -f /tmp/held; touch /tmp/hold")
            .unwrap();
        wait_until("the client pauses", PATIENCE, || {
            self.client.shell("test -e /tmp/held").is_ok()
        });
    }

    pub fn release_client(&self) {
        self.client.shell("rm /tmp/hold").unwrap();
    }

    pub fn commits(&self) -> Vec<Commit> {
        let written = self.client.shell("cat /tmp/written").unwrap_or_default();
        let commit = |line: &str| {
            let mut words = line.split(' ');
            Some(Commit {
                number: words.next()?.parse().ok()?,
                time: words.next()?.parse().ok()?,
                is_at_source: words.next()? == "t",
            })
        };
        written.lines().filter_map(commit).collect()
    }

    /// Waits for several more commits on one side.
    pub fn await_commits(&self, is_at_source: bool) {
        let count = || {
            self.commits()
                .iter()
                .filter(|it| it.is_at_source == is_at_source)
                .count()
        };
        let before = count();
        let side = if is_at_source {
            "the source"
        } else {
            "the cluster"
        };
        wait_until(&format!("the client writes to {side}"), PATIENCE, || {
            count() > before + 10
        });
    }

    /// Checks that the client never went back to the source, and that the cluster has every commit that it saw succeed.
    pub fn assert_nothing_is_lost(&self) {
        let commits = self.commits();
        assert!(
            commits.is_sorted_by_key(|it| !it.is_at_source),
            "the source took a write after the cluster had"
        );
        let ledger = self
            .at_member(&self.leader(), "app", "SELECT n FROM ledger ORDER BY 1")
            .unwrap();
        let ledger: Vec<u64> = ledger.lines().map(|it| it.parse().unwrap()).collect();
        let lost: Vec<_> = commits
            .iter()
            .filter(|it| ledger.binary_search(&it.number).is_err())
            .collect();
        assert!(lost.is_empty(), "{lost:?}");
    }
}

fn psql(server: &Container, user: &str, database: &str, statement: &str) -> Result<String, String> {
    server.exec(&[
        "psql",
        "-XqAt",
        "-v",
        "ON_ERROR_STOP=1",
        "-U",
        user,
        "-d",
        database,
        "-c",
        statement,
    ])
}
