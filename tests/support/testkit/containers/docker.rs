//! Wraps the Docker command line. A `Lab` owns a test's containers, network and volumes, and removes them when it is dropped.

use std::collections::HashMap;
use std::io::{Read as _, Write as _};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::process::{Command, Output, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::Value;

pub use crate::wait::{wait_for, wait_until};

/// Runs `docker`. Returns the trimmed standard output, or all output as the error.
pub fn try_docker<S: AsRef<str>>(args: &[S]) -> Result<String, String> {
    let output = docker_output(args);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        let line = args.iter().map(AsRef::as_ref).collect::<Vec<_>>().join(" ");
        Err(format!(
            "docker {line}: {}\n{}\n{}",
            output.status,
            text(&output.stdout),
            text(&output.stderr)
        ))
    }
}

pub fn docker_output<S: AsRef<str>>(args: &[S]) -> Output {
    Command::new("docker")
        .args(args.iter().map(AsRef::as_ref))
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

pub fn docker<S: AsRef<str>>(args: &[S]) -> String {
    try_docker(args).unwrap_or_else(|error| panic!("{error}"))
}

pub fn setting(name: &str) -> Option<String> {
    std::env::var_os(name)?
        .into_string()
        .ok()
        .filter(|value| !value.is_empty())
}

/// The image under test.
pub fn image() -> String {
    setting("HOWDAH_IMAGE").unwrap_or_else(|| "howdah:pg17".to_owned())
}

/// The image for one major version of PostgreSQL, in the same repository as [`image`].
pub fn image_of_major(major: u32) -> String {
    let image = image();
    let repository = image.rsplit_once(":pg").map_or("howdah", |(name, _)| name);
    format!("{repository}:pg{major}")
}

/// The image for this major version that also has the binaries of older ones.
pub fn image_with_older(major: u32) -> String {
    format!("{}-upgrade", image_of_major(major))
}

pub fn etcd_image() -> String {
    setting("ETCD_IMAGE").unwrap_or_else(|| "howdah-etcd".to_owned())
}

/// The server image of a store other than etcd, or of HAProxy.
pub fn store_image(store: &str) -> String {
    setting(&format!("{}_IMAGE", store.to_uppercase())).unwrap_or_else(|| format!("howdah-{store}"))
}

/// The label on everything that this run creates. It identifies the leftovers if a test is killed.
fn label() -> String {
    let run = setting("HOWDAH_TEST_RUN").unwrap_or_else(|| format!("run{}", std::process::id()));
    format!("howdah.test={run}")
}

/// Runs a container until it exits, and removes it. `args` follow `docker run`.
pub fn run_once(args: &[&str]) -> Output {
    let label = label();
    docker_output(&[&["run", "--rm", "--label", &label], args].concat())
}

/// Like `run_once`, but returns the trimmed standard output, or all output as the error.
pub fn try_run_once(args: &[&str]) -> Result<String, String> {
    let label = label();
    try_docker(&[&["run", "--rm", "--label", &label], args].concat())
}

/// One test's Docker network, with its containers and volumes. Dropping it removes them all.
pub struct Lab {
    id: String,
    label: String,
    containers: Mutex<Vec<String>>,
}

impl Lab {
    /// The label on everything in this lab, as `name=value`.
    pub fn label(&self) -> &str {
        &self.label
    }

    pub fn new(story: &str) -> Lab {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let label = label();
        let id = format!(
            "howdah-{}-{}-{story}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        docker(&["network", "create", "--label", &label, &id]);
        Lab {
            id,
            label,
            containers: Mutex::default(),
        }
    }

    pub fn network(&self) -> &str {
        &self.id
    }

    /// Registers a container that was started elsewhere, so that it is removed with the lab.
    pub fn adopt(&self, container: &Container) {
        self.containers.lock().unwrap().push(container.full.clone());
    }

    /// The host's address in the lab's network.
    pub fn gateway(&self) -> IpAddr {
        let format = "{{range .IPAM.Config}}{{.Gateway}}{{end}}";
        docker(&["network", "inspect", "-f", format, &self.id])
            .parse()
            .unwrap()
    }

    /// Creates an empty volume.
    pub fn volume(&self, name: &str) -> String {
        self.volume_with(name, &[])
    }

    /// Creates a tmpfs volume of this size. Its contents are lost once no container uses it.
    pub fn small_volume(&self, name: &str, megabytes: u32) -> String {
        let size = format!("o=size={megabytes}m,mode=1777");
        let options = [
            "--opt",
            "type=tmpfs",
            "--opt",
            "device=tmpfs",
            "--opt",
            &size,
        ];
        self.volume_with(name, &options)
    }

    fn volume_with(&self, name: &str, options: &[&str]) -> String {
        let name = format!("{}-{name}", self.id);
        let mut args = vec!["volume", "create", "--label", &self.label];
        args.extend(options);
        args.push(&name);
        docker(&args)
    }

    /// Starts a container with the host name `name`. `options` go before the image, and `command` after it.
    pub fn run(&self, name: &str, image: &str, options: &[&str], command: &[&str]) -> Container {
        let network = [
            "--hostname",
            name,
            "--network",
            &self.id,
            "--network-alias",
            name,
        ];
        self.launch(name, image, &[&network, options].concat(), command)
    }

    /// Starts a container that does nothing and has no network. It stands for a host, whose network the caller builds.
    pub fn host(&self, container: &str, name: &str, options: &[&str]) -> Container {
        let idle = ["--network=none", "--no-healthcheck", "--entrypoint=sleep"];
        let options = [&idle, &["--hostname", name][..], options].concat();
        Container {
            name: name.to_owned(),
            ..self.launch(container, &image(), &options, &["infinity"])
        }
    }

    /// Starts a container in the network namespace of `other`.
    pub fn run_beside(
        &self,
        other: &Container,
        name: &str,
        image: &str,
        options: &[&str],
    ) -> Container {
        let network = format!("container:{}", other.full);
        self.launch(
            name,
            image,
            &[&["--network", &network], options].concat(),
            &[],
        )
    }

    pub fn launch(&self, name: &str, image: &str, options: &[&str], command: &[&str]) -> Container {
        let full = format!("{}-{name}", self.id);
        let mut args = vec!["run", "-d", "--name", &full, "--label", &self.label];
        args.extend(options);
        args.push(image);
        args.extend(command);
        self.containers.lock().unwrap().push(full.clone());
        docker(&args);
        Container {
            name: name.to_owned(),
            full,
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let containers = self.containers.get_mut().unwrap().clone();
        if std::thread::panicking() {
            for container in &containers {
                let output = docker_output(&["logs", "--tail", "5000", container]);
                let both = [output.stdout, output.stderr].concat();
                let text = String::from_utf8_lossy(&both);
                let lines: Vec<&str> = text.lines().collect();
                println!(
                    "--- {container}\n{}",
                    lines[lines.len().saturating_sub(80)..].join("\n")
                );
            }
        }
        docker_output(&[vec!["rm".to_owned(), "-fv".to_owned()], containers].concat());
        docker_output(&["network", "rm", &self.id]);
        let volumes = try_docker(&[
            "volume",
            "ls",
            "-q",
            "--filter",
            &format!("name={}", self.id),
        ])
        .unwrap_or_default();
        for volume in volumes.lines() {
            docker_output(&["volume", "rm", "-f", volume]);
        }
    }
}

/// Inspects a container through the Docker Engine API. The tests do this thousands of times, and starting `docker` costs as much as a few hundred API
/// requests.
fn ask_engine(container: &str) -> std::io::Result<Value> {
    let host = setting("DOCKER_HOST").unwrap_or_else(|| "unix:///var/run/docker.sock".to_owned());
    let socket = host.strip_prefix("unix://").unwrap_or_default();
    let mut stream = UnixStream::connect(socket)?;
    write!(
        stream,
        "GET /containers/{container}/json HTTP/1.0\r\nHost: docker\r\n\r\n"
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    if head.split(' ').nth(1) != Some("200") {
        return Ok(Value::Null);
    }
    Ok(serde_json::from_str(body)?)
}

#[derive(Clone)]
pub struct Container {
    /// Its host name in the lab's network.
    pub name: String,
    /// Its Docker container name.
    pub full: String,
}

impl Container {
    pub fn exec(&self, command: &[&str]) -> Result<String, String> {
        let mut args = vec!["exec", &self.full];
        args.extend(command);
        try_docker(&args)
    }

    pub fn shell(&self, script: &str) -> Result<String, String> {
        self.exec(&["sh", "-c", script])
    }

    pub fn logs(&self) -> String {
        let output = docker_output(&["logs", &self.full]);
        format!(
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        )
    }

    /// The output of `docker inspect`, or `null` if the container does not exist.
    pub fn inspect(&self) -> Value {
        ask_engine(&self.full).unwrap_or_else(|_| {
            let text = try_docker(&["inspect", "-f", "{{json .}}", &self.full]).unwrap_or_default();
            serde_json::from_str(&text).unwrap_or_default()
        })
    }

    /// Its address in the lab's network, which the host can reach too. A restart may change it.
    pub fn ip(&self) -> Option<IpAddr> {
        let known = self.inspect();
        let networks = known["NetworkSettings"]["Networks"].as_object()?;
        let mut addresses = networks
            .values()
            .filter_map(|one| one["IPAddress"].as_str());
        addresses.find_map(|address| address.parse().ok())
    }

    /// The host's process id of its first process.
    pub fn pid(&self) -> String {
        self.inspect()["State"]["Pid"].to_string()
    }

    pub fn is_running(&self) -> bool {
        self.inspect()["State"]["Running"] == true
    }

    /// Its exit status, or `None` if it has not exited.
    pub fn exit_status(&self) -> Option<i32> {
        let state = &self.inspect()["State"];
        let status = state["ExitCode"]
            .as_i64()
            .filter(|_| state["Status"] == "exited")?;
        i32::try_from(status).ok()
    }

    pub fn kill(&self) {
        docker(&["kill", &self.full]);
    }

    pub fn stop(&self) {
        docker(&["stop", "-t", "60", &self.full]);
    }

    pub fn start(&self) {
        docker(&["start", &self.full]);
    }

    pub fn restart(&self) {
        docker(&["restart", "-t", "60", &self.full]);
    }

    /// Freezes all its processes.
    pub fn pause(&self) {
        docker(&["pause", &self.full]);
    }

    pub fn unpause(&self) {
        docker(&["unpause", &self.full]);
    }

    pub fn disconnect(&self, lab: &Lab) {
        docker(&["network", "disconnect", lab.network(), &self.full]);
    }

    pub fn connect(&self, lab: &Lab) {
        docker(&[
            "network",
            "connect",
            "--alias",
            &self.name,
            lab.network(),
            &self.full,
        ]);
    }

    /// Runs a script with the host's programs in this container's network namespace.
    pub fn in_its_network(&self, script: &str) -> Result<(), String> {
        let network = format!("container:{}", self.full);
        let script = format!("PATH=/usr/sbin:/sbin:/usr/bin:/bin; {script}");
        let image = image();
        let args = [
            "--network",
            &network,
            "--cap-add",
            "NET_ADMIN",
            "--user",
            "0",
            "-v",
            "/:/host",
            "--no-healthcheck",
            &image,
            "chroot",
            "/host",
            "sh",
            "-c",
            &script,
        ];
        try_run_once(&args).map(drop)
    }

    /// Drops all packets silently, like an unplugged cable. Established connections stay open at both ends.
    pub fn drop_packets(&self) {
        let rules = "iptables -I INPUT ! -i lo -j DROP && iptables -I OUTPUT ! -o lo -j DROP";
        self.in_its_network(rules).unwrap();
    }

    pub fn clear_firewall(&self) {
        self.in_its_network("iptables -F INPUT && iptables -F OUTPUT")
            .unwrap();
    }

    /// Sends a signal to the postmaster itself.
    pub fn signal_postmaster(&self, signal: &str) {
        self.shell(&format!(
            "kill -{signal} $(head -n 1 \"$PGDATA/postmaster.pid\")"
        ))
        .unwrap();
    }

    /// Sends a signal to the agent, which is the process named `howdah` that init started. Processes started by `docker exec` are skipped, because
    /// they have no parent in the container. The search goes by name, because init need not be PID 1 and only a process's own user can read which
    /// executable it runs.
    pub fn signal_agent(&self, signal: &str) {
        let script = format!(
            "for process in /proc/[0-9]*; do \
             [ \"$(cat $process/comm)\" = howdah ] && [ \"$(cut -d' ' -f4 $process/stat)\" != 0 ] && kill -{signal} ${{process#/proc/}} && exit; \
             done; exit 1"
        );
        self.shell(&script).unwrap();
    }

    /// The host's process ids of the container's processes, except PostgreSQL's. They include init and the agent.
    pub fn own_processes(&self) -> Vec<i32> {
        let group = docker(&["top", &self.full, "-eo", "pid,comm"]);
        let lines = group.lines().skip(1);
        let processes = lines.filter_map(|line| line.trim().split_once(char::is_whitespace));
        let own = processes.filter(|(_, command)| command.trim() != "postgres");
        own.map(|(pid, _)| pid.parse().unwrap()).collect()
    }

    /// Sends a signal to all processes but PostgreSQL's. It is sent from the host's PID namespace, because PID 1 would ignore one from inside.
    pub fn signal_own_processes(&self, signal: &str) {
        let pids: Vec<String> = self.own_processes().iter().map(i32::to_string).collect();
        let script = format!("kill -{signal} {}", pids.join(" "));
        let image = image();
        let options = ["--pid", "host", "--user", "0", "--no-healthcheck"];
        let command = [image.as_str(), "sh", "-c", &script];
        try_run_once(&[&options[..], &command].concat()).unwrap();
    }

    pub fn environment(&self) -> HashMap<String, String> {
        self.exec(&["env"])
            .unwrap()
            .lines()
            .filter_map(|line| line.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }
}
