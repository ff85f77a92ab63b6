//! Stand-ins for separate machines: each is a network namespace with its own subnet and name, and one switch routes between them.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::docker::{Container, Lab, docker, image};

/// The number of hosts whose names resolve.
const HOSTS: usize = 4;

/// Runs a script on the machine that runs the tests. Returns all its output, as the error if it fails.
pub(crate) fn shell(script: &str) -> Result<String, String> {
    let mut command = Command::new("sh");
    let output = command
        .args(["-ec", script])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() {
        Ok(text)
    } else {
        Err(format!("{script}\n{text}"))
    }
}

fn pid(container: &Container) -> String {
    container.inspect()["State"]["Pid"].to_string()
}

/// Starts a container that has no network, knows the names of all hosts, and does nothing.
fn machine(lab: &Lab, name: &str, options: &[&str]) -> Container {
    let container = Container {
        name: name.to_owned(),
        full: format!("{}-{name}", lab.network()),
    };
    lab.adopt(&container);
    let names: Vec<_> = (1..=HOSTS)
        .map(|n| format!("--add-host=db{n}.example.com:10.213.{n}.2"))
        .collect();
    let image = image();
    let mut words = vec![
        "run",
        "-d",
        "--network=none",
        "--no-healthcheck",
        "--entrypoint=sleep",
    ];
    words.extend([
        "--label",
        lab.label(),
        "--name",
        &container.full,
        "--hostname",
        name,
    ]);
    words.extend(names.iter().map(String::as_str));
    docker(&[&words, options, &[&image, "infinity"]].concat());
    container
}

/// The switch, which is also where clients run. It records every packet between machines.
pub(crate) struct Switch {
    pub(crate) machine: Container,
    /// A folder for the hosts' files. Clients see its subfolder `client` as their working directory.
    pub(crate) folder: TempDir,
    capture: Child,
}

impl Switch {
    pub(crate) fn new(lab: &Lab) -> Switch {
        let folder = tempfile::tempdir().unwrap();
        let place = folder.path().display();
        shell(&format!("mkdir -m 777 {place}/client {place}/backups")).unwrap();
        let client = format!("--volume={place}/client:/client");
        let machine = machine(
            lab,
            "switch",
            &[
                &client,
                "--workdir=/client",
                "--sysctl=net.ipv4.ip_forward=1",
            ],
        );
        let packets = std::fs::File::create(folder.path().join("packets")).unwrap();
        let mut capture = Command::new("nsenter");
        capture.args([
            "-t",
            &pid(&machine),
            "-n",
            "tcpdump",
            "-Z",
            "root",
            "-U",
            "-i",
            "any",
            "-Q",
            "in",
            "-w",
            "-",
        ]);
        let capture = capture
            .stdout(packets)
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Switch {
            machine,
            folder,
            capture,
        }
    }

    /// A command whose arguments are a program of the machine that runs the tests. It runs with the switch's network and names, among the clients' files.
    pub(crate) fn command(&self) -> Command {
        let names = self.machine.inspect()["HostsPath"].take();
        let mut command = Command::new("nsenter");
        command
            .args([
                "-t",
                &pid(&self.machine),
                "-n",
                "unshare",
                "-m",
                "sh",
                "-ec",
            ])
            .args([
                r#"mount --bind "$0" /etc/hosts; exec "$@""#,
                names.as_str().unwrap(),
            ])
            .current_dir(self.folder.path().join("client"));
        command
    }

    /// Whether these bytes have crossed the network.
    pub(crate) fn has_seen(&self, text: &str) -> bool {
        let packets = self.folder.path().join("packets");
        let found = Command::new("grep")
            .args(["-qaF", text])
            .arg(packets)
            .status();
        found.unwrap().success()
    }

    /// Adds the host `db<number>`.
    pub(crate) fn host<'a>(&self, lab: &'a Lab, number: usize) -> Host<'a> {
        let machine = machine(lab, &format!("db{number}"), &[]);
        let (switch, host, net) = (
            pid(&self.machine),
            pid(&machine),
            format!("10.213.{number}"),
        );
        shell(&format!(
            "nsenter -t {switch} -n sh -ec 'ip link add to{number} type veth peer name eth0 netns {host}; ip address add {net}.1/24 dev to{number}; ip link set to{number} up'
             nsenter -t {host} -n sh -ec 'ip address add {net}.2/24 dev eth0; ip link set eth0 up; ip route add default via {net}.1'"
        ))
        .unwrap();
        let member = Container {
            name: machine.name.clone(),
            full: format!("{}-member", machine.full),
        };
        lab.adopt(&member);
        lab.volume(&format!("{}-member", machine.name));
        let settings = self.folder.path().join(&machine.name);
        std::fs::create_dir(&settings).unwrap();
        Host {
            lab,
            switch,
            machine,
            member,
            settings,
        }
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        let _ = self.capture.kill();
        let _ = self.capture.wait();
    }
}

pub(crate) struct Host<'a> {
    lab: &'a Lab,
    /// The process that holds the switch's network.
    switch: String,
    pub(crate) machine: Container,
    /// The container that the manual calls `db`.
    pub(crate) member: Container,
    /// What the manual calls `/etc/howdah`.
    pub(crate) settings: PathBuf,
}

impl Host<'_> {
    /// Runs commands from the manual as if on this host. All hosts share one Docker and one file system, so each gets names and paths of its own.
    pub(crate) fn try_run(&self, commands: &str) -> Result<String, String> {
        let (member, label) = (&self.member.full, self.lab.label());
        let (settings, shared) = (
            self.settings.display(),
            self.settings.parent().unwrap().display(),
        );
        let image = image();
        let changes = [
            ("/etc/howdah", settings.to_string()),
            ("/mnt/backups", format!("{shared}/backups")),
            (
                "--network host",
                format!("--network container:{} --memory 1g", self.machine.full),
            ),
            (" db ", format!(" {member} ")),
            (" db\n", format!(" {member}\n")),
            (" db:", format!(" {member}:")),
            ("--rm howdah ", format!("--rm {image} ")),
            ("variables howdah\n", format!("variables {image}\n")),
            ("docker run ", format!("docker run --label {label} ")),
        ];
        let script = (changes.iter()).fold(commands.to_owned(), |text, (old, new)| {
            text.replace(old, new)
        });
        let file = self.settings.join("script");
        std::fs::write(&file, &script).unwrap();
        shell(&format!(
            "cd {shared}/client; timeout 180 sh -e {}",
            file.display()
        ))
        .map_err(|output| format!("{script}\n{output}"))
    }

    pub(crate) fn await_ready(&self) {
        self.run("until docker exec db howdah healthcheck readiness; do sleep 0.3; done");
    }

    /// From this moment, nothing reaches this host or leaves it, and nobody is told.
    pub(crate) fn go_silent(&self) {
        let (host, switch) = (pid(&self.machine), &self.switch);
        let number = self.machine.name.trim_start_matches("db");
        // Each end sends to a MAC address that the other does not have.
        let lose =
            |end| format!("ip neighbour replace 10.213.{number}.{end} lladdr 02:00:00:00:00:09");
        let (inwards, outwards) = (lose(2), lose(1));
        shell(&format!(
            "nsenter -t {switch} -n {inwards} dev to{number}; nsenter -t {host} -n {outwards} dev eth0"
        ))
        .unwrap();
    }

    pub(crate) fn run(&self, commands: &str) -> String {
        self.try_run(commands)
            .unwrap_or_else(|output| panic!("{}: {output}", self.machine.name))
    }
}
