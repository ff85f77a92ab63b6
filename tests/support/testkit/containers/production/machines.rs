//! Three hosts that fail whole, and one for clients. A host is an idle container that holds a network, and a file system on a loop device. Its member
//! keeps both the database and its node of the store there.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::ioctl::{Setter, ioctl};

use super::wires::{self, Weather};
use super::{MEMBERS, member_options};
use crate::containers::docker::{
    Container, Lab, docker, docker_output, image, run_once, wait_until,
};
use crate::shell::shell;

pub struct Machine {
    pub host: Container,
    pub member: Container,
    /// Where its file system is mounted. Its image lies on a second file system, whose freeze holds the device's requests.
    disk: PathBuf,
}

impl Machine {
    fn on_disk(&self, script: &str) -> Result<(), String> {
        shell(&format!("disk={}; {script}", self.disk.display())).map(drop)
    }

    pub fn hang_disk(&self) {
        self.on_disk("mountpoint -q $disk.beneath; fsfreeze -f $disk.beneath")
            .unwrap();
    }

    /// Freezes the file system as a tool for snapshots does.
    pub fn freeze_disk(&self) {
        self.on_disk("fsfreeze -f $disk").unwrap();
    }

    /// Takes all free space. The member may free some later, so this is repeated.
    pub fn fill_disk(&self) {
        let _full = self.on_disk("fallocate -l 2G $disk/junk || cat /dev/zero >>$disk/junk");
    }

    /// Makes the file system give up as it does after an error of its device.
    pub fn abort_disk(&self) {
        self.on_disk("mountpoint -q $disk; mount -o remount,abort $disk")
            .unwrap();
    }

    /// Sends a signal to every process of PostgreSQL.
    pub fn signal_postgres(&self, signal: &str) {
        let script = format!(
            r#"for p in /proc/[0-9]*; do read -r name <$p/comm; [ "$name" != postgres ] || kill -{signal} ${{p#/proc/}}; done; true"#
        );
        self.member.shell(&script).unwrap();
    }

    pub fn repair_disk(&self) {
        self.on_disk(
            "fsfreeze -u $disk.beneath || true; fsfreeze -u $disk || true; rm -f $disk/junk",
        )
        .unwrap();
    }

    /// Ends the member, and loses whatever it has not synced.
    #[allow(unsafe_code, reason = "only an ioctl shuts a file system down")]
    pub fn cut_power(&self) {
        const SHUTDOWN: u32 = 0x8004_587D;
        const WITHOUT_FLUSH: u32 = 2;
        // The ioctl must never reach the file system below.
        self.on_disk("mountpoint -q $disk").unwrap();
        let disk = File::open(&self.disk).unwrap();
        shell(&format!("kill -KILL {}", self.member.pid())).unwrap();
        // SAFETY: The kernel reads one `u32` of flags.
        unsafe { ioctl(&disk, Setter::<SHUTDOWN, _>::new(WITHOUT_FLUSH)) }.unwrap();
    }

    /// Mounts the disk again after [`Self::cut_power`].
    pub fn restore_power(&self) {
        docker(&["wait", &self.member.full]);
        wait_until("the disk is released", Duration::from_secs(60), || {
            let released =
                r#"! mountpoint -q $disk || umount $disk; [ -z "$(losetup -j $disk.img)" ]"#;
            self.on_disk(released).is_ok()
        });
        self.on_disk("mount -o loop $disk.img $disk").unwrap();
    }
}

pub struct Machines {
    pub all: Vec<Machine>,
    /// It is near every member, and trusts the cluster's authority.
    pub client: Container,
    pub weather: Arc<Mutex<Weather>>,
    pub lab: Lab,
    _folder: tempfile::TempDir,
}

impl Machines {
    pub fn members(&self) -> Vec<&Container> {
        self.all.iter().map(|it| &it.member).collect()
    }

    /// Runs a router on the client's host as `patronictl certificate --router` says, and returns the connection string that it prints.
    pub fn start_router(&self) -> String {
        let mut asking = vec!["--network=none", "--entrypoint=patronictl"];
        let (options, image) = (member_options(), image());
        asking.extend(options.iter().map(String::as_str).chain([
            &image,
            "certificate",
            "--router",
        ]));
        let advice = String::from_utf8(run_once(&asking).stderr).unwrap();
        let network = format!("--network=container:{}", self.client.full);
        let variables = advice
            .split_whitespace()
            .filter(|it| it.starts_with("PATRONI_"));
        let options: Vec<&str> = variables
            .flat_map(|it| ["-e", it])
            .chain([network.as_str(), "--no-healthcheck"])
            .collect();
        let router = self
            .lab
            .launch("router", &image, &options, &["howdah", "router"]);
        wait_until("the router is ready", Duration::from_secs(60), || {
            router.exec(&["howdah", "healthcheck", "readiness"]).is_ok()
        });
        advice
            .split_whitespace()
            .find(|it| it.starts_with("postgresql://"))
            .unwrap()
            .to_owned()
    }

    /// Starts the members with nothing but what the production mode requires, and an application's role.
    pub fn start() -> Machines {
        Machines::start_with(&image(), |_| Vec::new())
    }

    /// Like [`Machines::start`]. `limits` gives more of Docker's options for the member on a loop device.
    pub fn start_with(image: &str, limits: impl Fn(&str) -> Vec<String>) -> Machines {
        let common = member_options();
        Machines::running(image, |_, device| {
            [common.to_vec(), limits(device)].concat()
        })
    }

    /// Runs an image on each host. `options` gives Docker's options for a member's name and loop device.
    pub fn running(image: &str, options: impl Fn(&str, &str) -> Vec<String>) -> Machines {
        let (lab, image) = (Lab::new("machines"), image.to_owned());
        // The images are too large for memory.
        let folder = tempfile::tempdir_in("/var/tmp").unwrap();
        let names = MEMBERS.iter().enumerate();
        let names: Vec<_> = names
            .map(|(at, name)| format!("--add-host={name}:{}", wires::address(at)))
            .collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        let holder = |name: &str| lab.host(&format!("{name}-host"), name, &names);
        let mut hosts: Vec<Container> = MEMBERS.into_iter().chain(["client"]).map(holder).collect();
        let weather = wires::connect(&hosts.iter().map(Container::pid).collect::<Vec<_>>());
        weather.lock().unwrap().distant = MEMBERS.len();
        let client = hosts.pop().unwrap();
        let machine = |host: &Container| {
            let disk = folder.path().join(&host.name);
            shell(&format!(
                "disk={}; truncate -s 1200M $disk.beneath.img; mkfs.ext4 -q -m 0 -O ^has_journal $disk.beneath.img; mkdir $disk.beneath
                 mount -o loop $disk.beneath.img $disk.beneath; ln -s $disk.beneath/image $disk.img
                 truncate -s 1G $disk.img; mkfs.ext4 -q -m 0 $disk.img; mkdir $disk; mount -o loop $disk.img $disk
                 install -d -o 999 -g 999 $disk/volume; sync -f $disk",
                disk.display()
            )).unwrap();
            let volume = format!("--volume={}/volume:/var/lib/postgresql", disk.display());
            let device = Command::new("findmnt")
                .args(["-no", "SOURCE"])
                .arg(&disk)
                .output()
                .unwrap()
                .stdout;
            let options = options(&host.name, String::from_utf8_lossy(&device).trim());
            let mut options: Vec<&str> = options.iter().map(String::as_str).collect();
            options.extend([&volume, "--memory=1g"]);
            let member = lab.run_beside(host, &host.name, &image, &options);
            Machine {
                host: host.clone(),
                member,
                disk,
            }
        };
        let all = hosts.iter().map(machine).collect();
        Machines {
            all,
            client,
            weather,
            lab,
            _folder: folder,
        }
    }
}

impl Drop for Machines {
    /// A container on a frozen disk cannot be removed.
    fn drop(&mut self) {
        for machine in &self.all {
            let _thawed = machine.on_disk("fsfreeze -u $disk.beneath || true; fsfreeze -u $disk");
            docker_output(&["unpause", &machine.member.full]);
            docker_output(&["kill", &machine.member.full]);
            let _unmounted = machine.on_disk("umount -l $disk $disk.beneath");
        }
    }
}
