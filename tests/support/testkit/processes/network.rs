//! Separate network namespaces for tests that change addresses.

use std::os::fd::AsFd as _;
use std::process::{Child, Command};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::cluster::{TIMEOUT, wait_until};

/// A process that keeps a network namespace alive. It is killed on drop.
struct Holder(Child);

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Moves this thread, and everything that it starts afterwards, into a new network namespace with only a loopback device.
pub fn leave_the_network() {
    let holder = Command::new("unshare")
        .args(["--net", "sleep", "infinity"])
        .spawn();
    let holder = Holder(holder.unwrap());
    let network = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
    let process = holder.0.id().to_string();
    wait_until("there is another network", TIMEOUT, || {
        network(&process) != network("self")
    });
    let there = std::fs::File::open(format!("/proc/{process}/ns/net")).unwrap();
    move_into_link_name_space(there.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    ip("link set lo up");
}

/// Runs `ip` with these space-separated arguments, and returns its output.
pub fn ip(arguments: &str) -> String {
    let output = Command::new("ip")
        .args(arguments.split(' '))
        .output()
        .unwrap();
    assert!(output.status.success(), "ip {arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A simulated host in the namespace of `leave_the_network`. It can vanish without closing its connections.
pub struct Host;

impl Host {
    pub const ADDRESS: &str = "10.77.1.9";

    /// Makes `ADDRESS` a local address, so that this process can listen on it and be reached there.
    pub fn appear() -> Host {
        let address = Host::ADDRESS;
        ip("link add near type veth peer name far");
        ip("address add 10.77.1.1/24 dev near");
        ip("link set near up");
        ip("link set far up");
        // No interface has this MAC address, so packets are lost once the host has vanished.
        ip(&format!(
            "neighbour add {address} lladdr 02:00:00:00:00:09 dev near"
        ));
        ip(&format!("address add {address}/32 dev lo"));
        ip(&format!(
            "route replace local {address} dev lo src 10.77.1.1 table local"
        ));
        Host
    }

    pub fn vanish(self) {
        let address = Host::ADDRESS;
        ip(&format!("address delete {address}/32 dev lo"));
        let output = Command::new("ip")
            .args(["route", "delete", "local", address, "table", "local"])
            .output();
        // Ignore a failure: the route may have been removed together with the address.
        drop(output.unwrap());
        assert!(ip(&format!("route get {address}")).contains("dev near"));
    }
}
