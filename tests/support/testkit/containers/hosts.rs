//! Stand-ins for separate machines: each is a network namespace with its own subnet and name, and one switch routes between them.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use super::docker::{Container, Lab, image};
use crate::shell::shell;

/// The number of hosts whose names resolve.
const HOSTS: usize = 4;

/// Starts a container that has no network, knows the names of all hosts, and does nothing.
fn machine(lab: &Lab, name: &str, options: &[&str]) -> Container {
    let names: Vec<_> = (1..=HOSTS)
        .map(|n| format!("--add-host=db{n}.example.com:10.213.{n}.2"))
        .collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    lab.host(name, name, &[&names, options].concat())
}

/// The switch, which is also where clients run. It records every packet between machines.
pub struct Switch {
    pub machine: Container,
    /// A folder for the hosts' files. Clients see its subfolder `client` as their working directory.
    pub folder: TempDir,
    capture: Child,
}

impl Switch {
    pub fn new(lab: &Lab) -> Switch {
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
            &machine.pid(),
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
    pub fn command(&self) -> Command {
        let names = self.machine.inspect()["HostsPath"].take();
        let mut command = Command::new("nsenter");
        command
            .args([
                "-t",
                &self.machine.pid(),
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
    pub fn has_seen(&self, text: &str) -> bool {
        let packets = self.folder.path().join("packets");
        let found = Command::new("grep")
            .args(["-qaF", text])
            .arg(packets)
            .status();
        found.unwrap().success()
    }

    /// Adds the host `db<number>`.
    pub fn host<'a>(&self, lab: &'a Lab, number: usize) -> Host<'a> {
        let machine = machine(lab, &format!("db{number}"), &[]);
        let (switch, host, net) = (
            self.machine.pid(),
            machine.pid(),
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

pub struct Host<'a> {
    lab: &'a Lab,
    /// The process that holds the switch's network.
    switch: String,
    pub machine: Container,
    /// The container that the manual calls `db`.
    pub member: Container,
    /// What the manual calls `/etc/howdah`.
    pub settings: PathBuf,
}

impl Host<'_> {
    /// Runs commands from the manual as if on this host. All hosts share one Docker and one file system, so each gets names and paths of its own.
    pub fn try_run(&self, commands: &str) -> Result<String, String> {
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

    pub fn await_ready(&self) {
        self.run("until docker exec db howdah healthcheck readiness; do sleep 0.3; done");
    }

    /// From this moment, nothing reaches this host or leaves it, and nobody is told.
    pub fn go_silent(&self) {
        let (host, switch) = (self.machine.pid(), &self.switch);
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

    pub fn run(&self, commands: &str) -> String {
        self.try_run(commands)
            .unwrap_or_else(|output| panic!("{}: {output}", self.machine.name))
    }
}
